"""A model of the roles in a timeline's data, and of the compute that changes them."""

from dataclasses import dataclass, field
from typing import Any


@dataclass(slots=True)
class Roles:
    """Verifiers by name, and the outcomes of the changes that these data have."""

    verifiers: dict[str, str] = field(default_factory=dict)
    outcomes: dict[str, dict[str, Any]] = field(default_factory=dict)

    def copy(self) -> "Roles":
        """Return the copy of the roles that a branch begins with."""
        return Roles(dict(self.verifiers), dict(self.outcomes))

    def stored(self) -> dict[str, Any]:
        """Return the roles as a pageserver's catalog response."""
        plain = {"can_login": True, "superuser": False, "reaches_host": False, "valid_until": None}
        return {"roles": [plain | {"name": name, "verifier": text} for name, text in self.verifiers.items()], "databases": []}

    def apply(self, changes: list[dict[str, Any]]) -> dict[str, dict[str, Any]]:
        """Apply each change once; their outcomes."""
        for change in changes:
            if str(change["id"]) not in self.outcomes:
                self.outcomes[str(change["id"])] = self._apply(change)
        return {str(change["id"]): self.outcomes[str(change["id"])] for change in changes}

    def _apply(self, change: dict[str, Any]) -> dict[str, Any]:
        name = change.get("name", "")
        match change["action"]:
            case "create_role" if name in self.verifiers and not change.get("lenient"):
                return {"status": 409, "message": f"role {name} already exists"}
            case "set_password" if name not in self.verifiers:
                return {"status": 404, "message": f"role {name} does not exist"}
            case "create_role" | "set_password":
                self.verifiers[name] = change["verifier"]
            case "take_over" if (verifiers := change.get("verifiers")) is not None:
                self.verifiers = {
                    name: verifiers.get(name, old and change.get("verifier", "")) for name, old in self.verifiers.items()
                }
        return {}
