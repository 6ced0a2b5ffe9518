"""The words of an alert: its problem and its remedy. Pure."""

from typing import NamedTuple

from isles.proto.messages import WarningInfo


class Alert(NamedTuple):
    problem: str
    """One sentence, which can serve as a headline."""
    remedy: str
    """The suggested fix, with supporting details."""

    @classmethod
    def from_text(cls, text: str) -> Alert:
        """Take the first sentence as the problem. This is for texts that come in one piece, such as an error's."""
        problem, stop, remedy = text.partition(". ")
        return cls(problem + stop.strip(), remedy)

    @classmethod
    def from_info(cls, info: WarningInfo) -> Alert:
        """Read an alert of a status."""
        return cls(info.text.removesuffix(info.remedy).rstrip(), info.remedy)

    @property
    def text(self) -> str:
        return self.problem + " " + self.remedy if self.remedy else self.problem

    def info(self, name: str, subject: str, since_unix: float) -> WarningInfo:
        since_unix = max(0.0, since_unix)
        return WarningInfo(name=name, subject=subject, text=self.text, since_unix=since_unix, remedy=self.remedy)
