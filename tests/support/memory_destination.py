"""A destination for backups that keeps its objects in memory."""

from __future__ import annotations

from dataclasses import dataclass, field

from respkv.admin.backup.destination import Exists, Missing


@dataclass(repr=False)
class MemoryDestination:
    """`objects` is in the order of creation."""

    objects: dict[str, bytes] = field(default_factory=dict)

    def create(self, name: str, data: bytes) -> None:
        if name in self.objects:
            raise Exists(name)
        self.objects[name] = data

    def read(self, name: str, limit: int | None = None) -> bytes:
        if name not in self.objects:
            raise Missing(name)
        return self.objects[name][:limit]

    def sizes(self) -> dict[str, int]:
        return {name: len(data) for name, data in self.objects.items()}

    def delete(self, name: str) -> None:
        self.objects.pop(name, None)

    def pending_failure(self, min_age_s: float = 0.0) -> str:
        return ""
