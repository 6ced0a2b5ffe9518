"""Copies of a PostgreSQL server: dumps, physical clones and replicas."""

import secrets
import shutil
import subprocess
from urllib.parse import parse_qs, urlsplit

from support.ports import free_ports
from support.servers import Postgres, find_program


class Dump:
    """A run's schema as pg_dump saves it, or as it saved it earlier in `text`."""

    def __init__(self, postgres, url, text=None):
        self.postgres, [self.schema] = postgres, parse_qs(urlsplit(str(url)).query)["schema"]
        self.text = text or self._run("pg_dump", f"--schema={self.schema}")

    def restore(self, schema=None):
        """Restore the dump into a new schema, or in place of an existing one. Return its URL."""
        schema = schema or f"copy-{secrets.token_hex(6)}"
        text = f'DROP SCHEMA IF EXISTS "{schema}" CASCADE;\n' + self.text.replace(f'"{self.schema}"', f'"{schema}"')
        self._run("psql", "--no-psqlrc", "--single-transaction", "--set=ON_ERROR_STOP=1", "--file=-", text=text)
        return self.postgres.url(schema)

    def _run(self, program, *flags, text=None):
        command = [find_program(program), *flags, self.postgres.url().partition("?")[0]]
        return subprocess.run(command, input=text, text=True, capture_output=True, check=True).stdout


class Clone(Postgres):
    """A server on a copy of another's files, which is stopped meanwhile. A replica stays at that instant."""

    def __init__(self, source, *, is_replica=False):
        self.source, self.is_replica = source, is_replica

    def create(self):
        [self.port], self.password = free_ports(1), self.source.password
        self.source.stop()
        subprocess.run(["cp", "-a", self.source.folder / "data", self.folder], check=True)
        self.source.start()
        self.options = self.source.options | {"cwd": self.folder}
        shutil.chown(self.folder, self.source.folder.stat().st_uid, self.source.folder.stat().st_gid)
        if self.is_replica:
            (self.folder / "data" / "standby.signal").touch()

    def command(self):
        return [*super().command(), "-F"]

    def promote(self):
        subprocess.run(
            [find_program("pg_ctl"), "promote", "-D", "data"], capture_output=True, check=True, **self.options
        )


class UnsyncedPostgres(Postgres):
    """A server that restarts quickly, since it syncs no file."""

    def command(self):
        return [*super().command(), "-F"]
