"""Remove passwords and signatures from text that may quote a URL."""

import re
from collections.abc import Mapping
from typing import Final

REDACTED: Final = "***"
_IN_URL: Final = re.compile(r"((?:postgres[\w+]*|s3):/+[^:\s/]*:)\S+@", re.IGNORECASE)
_IN_PARAMETER: Final = re.compile(r"((?:password|secret\w*)=)[^\s&]+", re.IGNORECASE)
_DATA_USER: Final = re.compile(r"((?:https?|gs|s3)://)(?:[^\s/?]*:(?!\d+/)[^\s?]*|[^\s/?]*)@", re.IGNORECASE)
_DATA_QUERY: Final = re.compile(r"((?:https?|gs|s3)://[^\n?]*)\?[^\n]*", re.IGNORECASE)
_WEB_SECRET: Final = re.compile(r"(?<=://)[^\s/?@]+(?=@)|(?<=\?)[^\s'\"]*=[^\s'\"]*")
_WEB_URL: Final = re.compile(r"(?:https?|gs)://\S+", re.IGNORECASE)
_TOKEN: Final = re.compile(r"\bhf_[A-Za-z0-9]{20,}|(?<=\bBearer )[\w.~+/=-]+")
_SECRET_VARIABLE: Final = re.compile(r"TOKEN$|SECRET|PASSWORD|(API|ACCESS)_KEY")
_SECRET_SETTING: Final = re.compile(
    r"""
      (secret|passw(or)?d|(api|access|secret)[_-]?key)=.{4}
    | ((?<![be]os_|pad_|unk_|sep_|cls_|max_)(?<!mask_)token|\bsig|signature)=
      ((?=\S*\d)[\w.~+/=:%-]{8}|[\w-]{20})                           # not stop_token=<|im_end|>
    | key=(?![/~.])(?=\S*\d[a-z])[\w.~+/=:-]{20}                     # neither a column nor a path
    | ://([^\s/@:]*:(?!\d+/|\*\*\*@)[^\s@]+|[\w-]{20,})@             # not a port, nor a user alone
    | \bhf_[a-z0-9]{20} | \bBearer\ \S{16} | PRIVATE\ KEY-----
    """,
    re.IGNORECASE | re.VERBOSE,
)
"""Matches NAME=VALUE. Narrower than the others, because a false match refuses a setting or loses its value."""
_SECRET_ARGUMENT: Final = re.compile(
    r"(?:^|_)(?:KEY|PASS|PASSWD|PWD|AUTH|AUTHORIZATION|CREDENTIALS?|COOKIES?|JWT|PAT)$|APIKEY|PASSPHRASE|WEBHOOK"
)
_IN_ARGUMENT: Final = re.compile(r"(?<=://)[^\s/]*(?=@)|(?=[A-Za-z]*\d)[A-Za-z0-9]{20,}|\w{8}(?:-\w{4}){3}-\w{12}")
SECRET_LENGTH_MIN: Final = 8
"""A shorter value, such as `1` or `true`, is a switch."""


def redact_sources(sources: str) -> str:
    """Replace the user information and the query of each URL among data sources, one per line."""
    return _DATA_QUERY.sub(rf"\1?{REDACTED}", _DATA_USER.sub(rf"\1{REDACTED}@", sources))


def without_secrets(sources: str) -> str:
    """Remove what `redact_sources` replaces."""
    return _DATA_QUERY.sub(r"\1", _DATA_USER.sub(r"\1", sources))


def redact(text: str) -> str:
    """Replace the secret in `postgresql://user:secret@host`, `s3://id:secret@bucket` and `password=secret`.

    Of a web address, replace the user information and the query, which may be a signature.
    """
    text = _WEB_URL.sub(lambda url: _WEB_SECRET.sub(REDACTED, url[0]), text)
    return _IN_PARAMETER.sub(r"\1***", _IN_URL.sub(r"\1***@", text))


def is_secret_name(name: str) -> bool:
    """Return whether a setting is named like a variable that holds a secret."""
    return bool(_SECRET_VARIABLE.search(name.upper()))


def secret_settings(settings: Mapping[str, object]) -> dict[str, str]:
    """Return those of a task's settings that hold a key or a password, each with `REDACTED` as its value."""
    given = ((name, value) for name, value in settings.items() if type(value) in (str, int))
    return {
        name: REDACTED
        for name, value in given
        if not name.startswith("meta_") and _SECRET_SETTING.search(f"{name}={value}")
    }


def redact_all(text: str, environment: Mapping[str, str]) -> str:
    """Do what `redact` does, and also replace Hub and bearer tokens, and the values of variables that hold secrets."""
    for name in filter(_SECRET_VARIABLE.search, environment):
        if len(environment[name]) >= SECRET_LENGTH_MIN:
            text = text.replace(environment[name], REDACTED)
    return _TOKEN.sub(REDACTED, redact(text))


def is_secret_argument(text: str) -> bool:
    """Return whether an argument, as NAME=VALUE, may hold a secret. A false match only hides it from a comparison."""
    if _SECRET_SETTING.search(text):
        return True
    words = re.findall(r"\w+", text.upper().replace("-", "_"))
    return any(is_secret_name(word) or _SECRET_ARGUMENT.search(word) for word in words)


def redact_argument(text: str, environment: Mapping[str, str]) -> str:
    """Do what `redact_all` does, and also replace the user in any URL, UUIDs, and long runs of letters and digits."""
    return _IN_ARGUMENT.sub(REDACTED, redact_all(text, environment))
