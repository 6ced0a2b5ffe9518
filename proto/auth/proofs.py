"""End-to-end authentication of HELLO and OFFER messages that a relay forwards to the home broker.

The authenticated data ("words" in this module's API) is a msgpack array of the fields that must not change in transit.
The tag is its HMAC-SHA256 under the X25519 shared key of the sender and the broker, so only the home broker can verify
it. Replays are harmless because the data includes single-use IDs and incarnations.

PyNaCl computes the shared key and is imported only when a proof is needed.
"""

import hmac
from typing import Final
lazy from collections.abc import Callable

import msgpack

from isles.proto.auth.keys import ALLOWED_MAX, ClientKey, KeyPair, key_bytes
from isles.proto.errors import ConfigError
from isles.proto.messages import Hello, Message, Offer, Proof
from isles.proto.runtime.extras import not_installed

HELLO_PREFIX: Final = "isles hello 1"
OFFER_PREFIX: Final = "isles offer 1"
DECAY_PREFIX: Final = "isles decay 1"
"""Domain separation prefixes: message type and format version."""


def hello_words(hello: Hello) -> bytes:
    """Serialise the authenticated fields of a HELLO."""
    packed: bytes = msgpack.packb(
        (HELLO_PREFIX, hello.role, hello.id, hello.incarnation, hello.store, hello.rejoin, hello.manifest_digest)
    )
    return packed


def offer_words(offer: Offer, store: str) -> bytes:
    """Serialise the authenticated fields of an OFFER. `store`, the store ID from WELCOME, binds it to one run."""
    contribution = offer.contribution
    packed: bytes = msgpack.packb(
        (
            OFFER_PREFIX,
            store,
            *contribution.id,
            contribution.base_version,
            contribution.blob.digest,
            contribution.blob.size_bytes,
            contribution.codec,
            contribution.tokens,
            contribution.steps,
            float(contribution.seconds),
            sorted(contribution.cursor.items()),
            *(() if contribution.since_version is None else (contribution.since_version,)),
        )
    )
    return packed


def decay_words(offer: Offer, store: str) -> bytes:
    """Serialise an OFFER's report of the weight decay, bound to its other fields."""
    packed: bytes = msgpack.packb((DECAY_PREFIX, offer_words(offer, store), offer.contribution.decay))
    return packed


class Prover:
    """Attaches proofs to a client's HELLO and OFFER messages."""

    def __init__(self, key: ClientKey) -> None:
        """Derive the shared keys. Raises ConfigError if PyNaCl is missing or a broker key is invalid."""
        common = _load()
        self._public = key.public
        secret = key_bytes(key.secret)
        shared = [common(key_bytes(public), secret) for public in key.broker]
        if None in shared:
            raise ConfigError(
                f"The key of {key.role} {key.name} lists an invalid broker public key. Copy the key file again."
            )
        self._shared = tuple(one for one in shared if one is not None)

    def prove(self, message: Message, store: str) -> Message:
        """Return a HELLO or OFFER with one tag per known broker key, or any other message unchanged.

        `store` is the ID of the store that the client's state belongs to.
        """
        if isinstance(message, Hello):
            return message.changed(proof=Proof(public=self._public, tags=self._tags(hello_words(message))))
        if not isinstance(message, Offer):
            return message
        tags = self._tags(offer_words(message, store))
        decay_tags = self._tags(decay_words(message, store)) if message.contribution.decay else ()
        return message.changed(proof=Proof(public=self._public, tags=tags, decay_tags=decay_tags))

    def _tags(self, words: bytes) -> tuple[str, ...]:
        return tuple(_tag(key, words) for key in self._shared)


class Verifier:
    """Verifies proofs addressed to the owner of a key pair."""

    def __init__(self, pair: KeyPair) -> None:
        """Load PyNaCl. Raises ConfigError if it is missing."""
        self._common = _load()
        self._secret = key_bytes(pair.secret)
        self._shared: dict[str, bytes | None] = {}

    def verify(self, proof: Proof, words: bytes) -> bool:
        """Check that the owner of `proof.public`, which must be an allow-listed z85 key, authenticated `words`."""
        if proof.public not in self._shared:
            if len(self._shared) >= ALLOWED_MAX:
                self._shared.clear()
            self._shared[proof.public] = self._common(key_bytes(proof.public), self._secret)
        shared = self._shared[proof.public]
        if shared is None:
            return False
        right = _tag(shared, words)
        return any(hmac.compare_digest(tag, right) for tag in proof.tags)


def is_available() -> bool:
    """Return whether PyNaCl is installed."""
    try:
        _load()
    except ConfigError:
        return False
    return True


def _tag(shared: bytes, words: bytes) -> str:
    return hmac.digest(shared, words, "sha256").hex()


def _load() -> Callable[[bytes, bytes], bytes | None]:
    """Return a function that derives the 32-byte shared key, or None for an invalid public key."""
    try:
        from nacl.bindings import crypto_box_beforenm  # noqa: PLC0415
        from nacl.exceptions import CryptoError  # noqa: PLC0415
    except ImportError:
        raise not_installed("PyNaCl", "A relay with keys", "relay") from None

    def common(public: bytes, secret: bytes) -> bytes | None:
        try:
            return crypto_box_beforenm(public, secret)
        except CryptoError:  # low-order point: the shared key would be predictable
            return None

    return common
