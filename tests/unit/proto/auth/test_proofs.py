"""A proof is valid only for its own data, sender and broker."""

import hashlib
import hmac
import subprocess
import sys
from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from isles.proto.auth.key_files import generate_pair
from isles.proto.auth.keys import KEY_LENGTH, ClientKey, KeyPair, is_key, key_bytes
from isles.proto.auth.proofs import Prover, Verifier, decay_words, hello_words, offer_words
from isles.proto.errors import ConfigError
from isles.proto.messages import BlobRef, Contribution, Hello, Leave, Message, Offer, pack, unpack
from isles.proto.run.ids import ContributionId

STORE = "5a" * 16
HOME, NEXT, OTHER = (generate_pair() for _ in range(3))
CONTRIBUTION = Contribution(
    id=ContributionId("us-1", 3, "a1" * 8, 7),
    base_version=5,
    blob=BlobRef(digest="d0" * 32, size_bytes=1000),
    codec="int4",
    tokens=100,
    steps=10,
    seconds=1.5,
    cursor={9: 4, 2: 3},
)
HELLO = Hello(role="worker", id="us-1", incarnation="a1" * 8, region="us")
OFFER = Offer(contribution=CONTRIBUTION)


def make_key(*broker: KeyPair) -> ClientKey:
    pair = generate_pair()
    return ClientKey(
        name="us-1",
        role="worker",
        public=pair.public,
        secret=pair.secret,
        broker=tuple(one.public for one in broker),
    )


KEY = make_key(HOME)


def prove(key: ClientKey, message: Message, store: str) -> Any:
    return Prover(key).prove(message, store)


def signed_bytes(message: Message, store: str = STORE) -> bytes:
    return hello_words(message) if isinstance(message, Hello) else offer_words(message, store)


@pytest.mark.parametrize("message", [HELLO, OFFER], ids=["hello", "offer"])
def test_a_proof_verifies_after_serialisation(message: Message) -> None:
    arrived: Any = unpack(pack(prove(KEY, message, STORE)))
    assert arrived.proof.public == KEY.public
    assert Verifier(HOME).verify(arrived.proof, signed_bytes(arrived))


@pytest.mark.parametrize("message", [HELLO, OFFER], ids=["hello", "offer"])
def test_another_broker_rejects_the_proof(message: Message) -> None:
    proved = prove(KEY, message, STORE)
    assert not Verifier(OTHER).verify(proved.proof, signed_bytes(proved))


@pytest.mark.parametrize("pair", [HOME, NEXT])
def test_both_broker_keys_verify_during_rotation(pair: KeyPair) -> None:
    proved = prove(make_key(HOME, NEXT), OFFER, STORE)
    assert len(proved.proof.tags) == 2
    assert Verifier(pair).verify(proved.proof, signed_bytes(proved))


def test_a_public_key_alone_cannot_forge_a_proof() -> None:
    forged = prove(make_key(HOME), OFFER, STORE)
    assert not Verifier(HOME).verify(forged.proof.changed(public=KEY.public), signed_bytes(OFFER))


def changed(**fields: Any) -> Offer:
    return Offer(contribution=CONTRIBUTION.changed(**fields))


@pytest.mark.parametrize(
    "other",
    [
        changed(id=CONTRIBUTION.id._replace(learner="us-2")),
        changed(id=CONTRIBUTION.id._replace(fragment=4)),
        changed(id=CONTRIBUTION.id._replace(incarnation="b2" * 8)),
        changed(id=CONTRIBUTION.id._replace(number=8)),
        changed(base_version=4),
        changed(blob=BlobRef(digest="d1" * 32, size_bytes=1000)),
        changed(blob=BlobRef(digest="d0" * 32, size_bytes=1001)),
        changed(codec="int8"),
        changed(tokens=101),
        changed(steps=11),
        changed(seconds=1.25),
        changed(cursor={9: 4}),
        changed(cursor={9: 4, 2: 4}),
        changed(since_version=2),
    ],
)
def test_no_field_of_a_contribution_can_be_changed(other: Offer) -> None:
    proof = prove(KEY, OFFER, STORE).proof
    assert not Verifier(HOME).verify(proof, signed_bytes(other))


def test_every_contribution_field_is_signed() -> None:
    tried = {"id", "base_version", "blob", "codec", "tokens", "steps", "seconds", "cursor", "since_version"}
    assert set(Contribution.model_fields) == tried | {"decay"}, "sign a new field, or omit it on purpose"


def test_an_offer_proof_is_bound_to_its_store() -> None:
    proof = prove(KEY, OFFER, STORE).proof
    assert not Verifier(HOME).verify(proof, signed_bytes(OFFER, "00" * 16))


@pytest.mark.parametrize(
    "fields",
    [
        {"role": "evaluator"},
        {"id": "us-2"},
        {"incarnation": "b2" * 8},
        {"store": STORE},
        {"rejoin": "77" * 16},
        {"manifest_digest": "ff" * 32},
    ],
)
def test_identity_fields_of_a_hello_cannot_be_changed(fields: dict[str, Any]) -> None:
    proof = prove(KEY, HELLO, "").proof
    assert not Verifier(HOME).verify(proof, signed_bytes(HELLO.changed(**fields)))


def test_routing_fields_are_not_signed() -> None:
    proof = prove(KEY, HELLO, "").proof
    assert Verifier(HOME).verify(proof, signed_bytes(HELLO.addressed(request=1 << 40)))
    proof = prove(KEY, OFFER, STORE).proof
    assert Verifier(HOME).verify(proof, signed_bytes(OFFER.addressed(request=9, session="ab" * 8)))


def test_signed_bytes_are_canonical() -> None:
    one = prove(KEY, changed(cursor={2: 3, 9: 4}, seconds=2), STORE)
    assert Verifier(HOME).verify(one.proof, signed_bytes(changed(cursor={9: 4, 2: 3}, seconds=2.0)))


def test_other_messages_stay_as_they_are() -> None:
    assert prove(KEY, Leave(), STORE) == Leave()


def test_a_low_order_public_key_is_refused() -> None:
    zeros = "0" * KEY_LENGTH
    assert is_key(zeros)
    signed = signed_bytes(HELLO)
    for shared in (b"\0" * 32, b""):
        tag = hmac.digest(shared, signed, "sha256").hex()
        proof = prove(KEY, HELLO, "").proof.changed(public=zeros, tags=(tag,))
        assert not Verifier(HOME).verify(proof, signed)
    with pytest.raises(ConfigError, match="invalid broker public key"):
        Prover(make_key(KeyPair(public=zeros, secret=zeros)))


def test_signed_bytes_are_golden() -> None:
    """They are a stored format: relays keep offers with their proofs."""
    digests = [hashlib.sha256(signed_bytes(message)).hexdigest() for message in (HELLO, OFFER)]
    assert digests == [
        "d7ea41439f01ca09dfaf094b6c8cd822554de6f30089e39916494fb0a14257a9",
        "b3c189bca585c1aa6291e762a7fe6aa0a4d277793c8e96de98072fb5df89888d",
    ]


def test_a_tag_is_an_hmac_under_the_crypto_box_key(nacl_box: Callable[[str, str], bytes]) -> None:
    [tag] = prove(KEY, HELLO, "").proof.tags
    shared = nacl_box(HOME.public, KEY.secret)
    assert tag == hmac.new(shared, signed_bytes(HELLO), "sha256").hexdigest()


@pytest.fixture
def nacl_box() -> Callable[[str, str], bytes]:
    """Return a function that derives the shared key with PyNaCl's high-level API."""
    from nacl.public import Box, PrivateKey, PublicKey

    return lambda public, secret: Box(PrivateKey(key_bytes(secret)), PublicKey(key_bytes(public))).shared_key()


@given(st.binary(min_size=32, max_size=32))
def test_keys_are_read_as_zeromq_reads_them(data: bytes) -> None:
    from zmq.utils import z85

    assert key_bytes(z85.encode(data).decode()) == data


def test_missing_pynacl_says_what_to_install() -> None:
    program = (
        "import sys; sys.modules['nacl'] = sys.modules['nacl.bindings'] = None\n"
        "from isles.proto.auth.proofs import Verifier, is_available\n"
        "from isles.proto.auth.key_files import generate_pair\n"
        "print(is_available())\n"
        "try: Verifier(generate_pair())\n"
        "except Exception as error: print(type(error).__name__, error)\n"
    )
    output = subprocess.run([sys.executable, "-P", "-c", program], capture_output=True, text=True, check=True).stdout
    assert output.splitlines() == [
        "False",
        (
            "ConfigError A relay with keys needs PyNaCl, which is not installed. "
            "Run `pip install -e '.[relay]'` in the isles checkout."
        ),
    ]


def test_the_decay_has_tags_of_its_own_so_that_an_offer_stored_without_it_stays_valid():
    offer = Offer(contribution=CONTRIBUTION.changed(decay="abc"))
    proof = prove(KEY, offer, STORE).proof
    assert proof.changed(decay_tags=()) == prove(KEY, OFFER, STORE).proof
    own = proof.changed(tags=proof.decay_tags)
    assert Verifier(HOME).verify(own, decay_words(offer, STORE))
    for fields in ({"decay": "abd"}, {"base_version": 6}):
        assert not Verifier(HOME).verify(
            own, decay_words(Offer(contribution=offer.contribution.changed(**fields)), STORE)
        )
