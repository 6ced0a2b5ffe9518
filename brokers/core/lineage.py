"""The earlier runs that a run replaces on purpose, and whose workers may therefore follow it. Pure."""

from typing import Final

from pydantic import BaseModel

from isles.brokers.core.ledger import STORE_NAME
from isles.brokers.store.index import Index
from isles.proto.messages import REPLACED_STORES_MAX

LINEAGE: Final = "lineage"
"""Key of the index value that holds a `Lineage`."""


class Lineage(BaseModel):
    """It is kept only in the store, so that a broker that has lost its store replaces nothing."""

    name: str = ""
    """The run's name under Compose, from NEXT_RUN."""
    replaced: tuple[str, ...] = ()
    """Store IDs, oldest first."""

    @classmethod
    def read(cls, index: Index) -> Lineage:
        return cls.model_validate_json(index.value(LINEAGE) or b"{}")

    @classmethod
    def after(cls, index: Index, name: str = "") -> Lineage:
        """Return the lineage of a run that replaces the one in `index`."""
        stores = filter(None, (*cls.read(index).replaced, (index.value(STORE_NAME) or b"").decode()))
        return cls(name=name, replaced=tuple(stores)[-REPLACED_STORES_MAX:])

    def write(self, index: Index) -> None:
        index.put_value(LINEAGE, self.model_dump_json().encode())
