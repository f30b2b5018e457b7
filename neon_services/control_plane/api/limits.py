"""The limits on the number of objects, which ``/users/me`` reports. They keep one project from using up all servers."""

from dataclasses import dataclass

from neon_services.control_plane.state.model import Project, Refused, State
from neon_services.protocols.api_errors import Cause


@dataclass(frozen=True, slots=True)
class Limits:
    """The names are those of the API."""

    projects_limit: int = 10_000
    branches_limit: int = 1_000  #: for each project, including its snapshots
    max_autoscaling_limit: float = 56.0  #: compute units of an endpoint

    @property
    def histories_limit(self) -> int:
        """Return the limit on a project's histories.

        Each is a timeline on its nodes and none is deleted early, so the API refuses further ones.
        """
        return max(10_000, 10 * self.branches_limit)

    def check(self, before: State, draft: State, project_id: str) -> None:
        """Refuse a draft in which there is too much, unless that was so before. Raises Refused."""
        if len(draft.projects) > self.projects_limit and _count(draft) > max(self.projects_limit, _count(before)):
            raise Refused(
                422, f"the limit of {self.projects_limit} projects is reached: delete one first", Cause.PROJECTS_LIMIT_EXCEEDED
            )
        old, new = before.projects.get(project_id), draft.projects.get(project_id)
        if new is None:
            return
        had = 0 if old is None else len(old.branches) + len(old.snapshots)
        if len(new.branches) + len(new.snapshots) > max(self.branches_limit, had):
            text = f"the limit of {self.branches_limit} branches and snapshots per project is reached: delete one first"
            raise Refused(422, text, Cause.BRANCHES_LIMIT_EXCEEDED)
        if 0 < new.quota.branches_limit < len(new.branches) + len(new.snapshots) > had:
            text = f"the project's quota of {new.quota.branches_limit} branches and snapshots is reached"
            raise Refused(422, f"{text}: delete one, or ask an administrator", Cause.BRANCHES_LIMIT_EXCEEDED)
        if old is not None and len(new.timelines) > len(old.timelines) and _histories(new) > self.histories_limit:
            text = f"the project keeps {self.histories_limit} histories of branches, with the deleted and the replaced ones"
            fix = "delete branches with hard_delete, or shorten history_retention_seconds"
            raise Refused(422, f"{text}: {fix}", Cause.BRANCHES_LIMIT_EXCEEDED)
        for endpoint_id, endpoint in new.endpoints.items():
            known = None if old is None else old.endpoints.get(endpoint_id)
            if endpoint.compute_units > max(self.max_autoscaling_limit, known.compute_units if known else 0):
                raise Refused(422, f"an endpoint may have {self.max_autoscaling_limit:g} compute units at most")


def _histories(project: Project) -> int:
    return sum(1 + len(branch.former_timelines) for branch in project.holders_of_timelines())


def _count(state: State) -> int:
    return sum(not project.deleting and not project.recoverable_until for _, project in state.peek())
