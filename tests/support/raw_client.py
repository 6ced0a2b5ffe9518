"""A DEALER that speaks CurveZMQ on a plain socket, because libzmq cannot send an incomplete message."""

import itertools
import socket

from isles.proto.auth.keys import key_bytes

GREETING = b"\xff" + bytes(8) + b"\x7f\x03\x01" + b"CURVE".ljust(20, b"\0") + bytes(32)
MORE, COMMAND = 1, 2
"""Flags inside an encrypted frame."""


class RawClient:
    def __init__(self, port, key):
        from nacl.public import Box, PrivateKey, PublicKey

        self._numbers = itertools.count(1)
        self.socket = socket.create_connection(("127.0.0.1", port))
        own, transient = PrivateKey(key_bytes(key.secret)), PrivateKey.generate()
        broker, shown = PublicKey(key_bytes(key.broker[0])), bytes(transient.public_key)
        self.socket.sendall(GREETING)
        self.socket.recv(len(GREETING), socket.MSG_WAITALL)

        self._box = Box(transient, broker)
        welcome = self._ask(b"\x05HELLO\x01\x00" + bytes(72) + shown + self._sealed(b"HELLO---", bytes(64)))
        opened = self._box.decrypt(welcome[24:], b"WELCOME-" + welcome[8:24])
        theirs, cookie = PublicKey(opened[:32]), opened[32:]

        self._box = Box(transient, theirs)
        vouch = Box(own, theirs).encrypt(shown + bytes(broker), b"VOUCH---" + bytes(16))[8:]
        proof = bytes(own.public_key) + vouch + b"\x0bSocket-Type\x00\x00\x00\x06DEALER"
        assert self._ask(b"\x08INITIATE" + cookie + self._sealed(b"INITIATE", proof)).startswith(b"\x05READY")

    def frame(self, data, flags=0):
        """Return the bytes of the next frame."""
        body = b"\x07MESSAGE" + self._sealed(b"MESSAGEC", bytes([flags]) + data)
        return b"\x02" + len(body).to_bytes(8, "big") + body

    def _sealed(self, kind, data):
        return self._box.encrypt(data, b"CurveZMQ" + kind + next(self._numbers).to_bytes(8, "big"))[16:]

    def _ask(self, command):
        self.socket.sendall(b"\x06" + len(command).to_bytes(8, "big") + command)
        _, size = self.socket.recv(2, socket.MSG_WAITALL)
        return self.socket.recv(size, socket.MSG_WAITALL)
