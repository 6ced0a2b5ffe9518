"""The S3 settings of the environment, and the parts of obstore's errors that are safe to show.

Both the broker's blob store and streamed training data use them.
"""

import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from isles.proto.errors import ConfigError

ENDPOINT_VARIABLES: Final = ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT")
ROLE_VARIABLES: Final = ("AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_CONTAINER_CREDENTIALS_FULL_URI")
CAUSES: Final = re.compile(
    r"(?<=<Code>)\w+(?=</Code>)|(?<=status code: )\d{3}[A-Za-z ]*|Connection re(?:fused|set)|TimedOut|dns error"
    r"|InvalidCertificate|incorrectly configured region|(?<=\(code: )\w+(?=\))"
)
"""The parts of an error that are shown. The server's reply may repeat the access key and the session token."""
REFUSED: Final = re.compile(r"\b40[0134]\b|InvalidCertificate|region|AccessDenied")


def client_settings(endpoint: str = "", region: str = "") -> dict[str, str]:
    """Return the settings of obstore's `S3Store`. The arguments take precedence over the environment."""
    endpoint = endpoint or next(filter(None, map(os.environ.get, ENDPOINT_VARIABLES)), "").strip()
    settings = {"endpoint": endpoint, "aws_endpoint_url_s3": endpoint, "region": region}
    for name in ("access_key_id", "secret_access_key", "session_token"):
        settings[name] = _secret(f"AWS_{name.upper()}").strip()  # one made from a file ends in a newline
    return {name: value for name, value in settings.items() if value}


def _secret(variable: str) -> str:
    """Return a variable, or else the text of the file that VARIABLE_FILE names. Raises ConfigError."""
    value, path = os.environ.get(variable, ""), os.environ.get(f"{variable}_FILE")
    try:
        return Path(path).read_text(encoding="utf-8") if path and not value else value
    except OSError as error:
        raise ConfigError(f"{variable}_FILE: cannot read {path} ({error.strerror}). Check the path.") from error


def lacks_credentials(settings: Mapping[str, str]) -> bool:
    """Return whether `client_settings` found half a key pair, or none where the machine cannot have a role."""
    has_id, has_secret = "access_key_id" in settings, "secret_access_key" in settings
    if has_id or has_secret:
        return not (has_id and has_secret)
    endpoint = settings.get("endpoint", "")
    may_have_role = not endpoint or ".amazonaws.com" in endpoint or any(map(os.environ.get, ROLE_VARIABLES))
    return not may_have_role


def cause_of(error: BaseException) -> str:
    """Describe an error of obstore without any credentials."""
    return ", ".join(dict.fromkeys(map(str.strip, CAUSES.findall(str(error))))) or "request failed"


def is_refusal(cause: str) -> bool:
    """Return whether a result of `cause_of` needs other credentials or settings, so that a retry would not help."""
    return REFUSED.search(cause) is not None
