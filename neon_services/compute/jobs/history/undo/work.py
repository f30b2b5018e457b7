"""Takes an undo through its runs: each gives images to the file or to the live session."""

from neon_services.compute.jobs.history.comparison import DDL_NOTE, Pages, candidates, measure, probe
from neon_services.compute.jobs.history.difference import Difference
from neon_services.compute.jobs.history.past import Past, Progress
from neon_services.compute.jobs.history.undo.images import PREPARING, images_of
from neon_services.compute.jobs.history.undo.live import Live
from neon_services.compute.jobs.history.undo.plan import LeftOut, Plan
from neon_services.compute.jobs.history.undo.script import Script


async def add_run(
    plan: Plan, sink: Script | Live, run: int, sides: tuple[Past, Past], pages: Pages, progress: Progress
) -> list[Difference]:
    """The differences, of which those that are left out have been measured. Raises Objection."""
    differences, notes = candidates(*sides, None, pages, plan.order.tables)
    has_ddl, chosen = any(note.startswith(DDL_NOTE) for note in notes), []
    plan.notes += notes
    for difference in differences:
        await probe(difference)
        try:
            chosen.append((difference, *await plan.target_of(difference, has_ddl=has_ddl)))
        except LeftOut as why:
            plan.notes += await measure(difference, progress)
            if difference.count or difference.gap:
                plan.notes.append(f"{difference.table.label} is not undone, because {why}")
            if difference.result.deleted or (difference.gap and difference.most_deleted):
                plan.lost_from = difference.table.label
    for past in sides:
        await past.read(PREPARING)
    for difference, target, fields in chosen:
        await sink.add(target, fields, run, images_of(difference, progress))
    if not plan.order.columns:
        await plan.sequences.add(*sides, plan.present, plan.order.tables)
    return differences
