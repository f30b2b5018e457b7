"""Takes an undo through its runs: each gives images to the file or to the live session."""

from collections.abc import Iterator

from neon_services.compute.jobs.history.comparison import DDL_NOTE, Pages, candidates, measure, probe
from neon_services.compute.jobs.history.difference import Difference
from neon_services.compute.jobs.history.past import Past, Progress
from neon_services.compute.jobs.history.undo.images import PREPARING, images_of
from neon_services.compute.jobs.history.undo.live import Live
from neon_services.compute.jobs.history.undo.plan import LeftOut, Plan
from neon_services.compute.jobs.history.undo.script import Script
from neon_services.compute.jobs.history.undo.target import Target


def _omitted_children(targets: list[Target], past: Past, pages: Pages, names: list[str]) -> Iterator[str]:
    """Yield doubts about the tables that are not named, although a foreign key's action may have changed them."""
    for target in targets:
        for key in (key for key in target.rules.foreign_keys if target.at(key.parent)):
            children = [one for one in past.tables if one.is_among([key.child.label]) and not one.is_among(names)]
            is_written = any(pages.deleted[one.file] or pages.updated[one.file] for one in children)
            if is_written and (key.acts_on_update or key.acts_on_delete):
                yield f"{key.child.label} refers to {key.parent.label} and has changed too (name it, to undo that as well)"


async def add_run(
    plan: Plan, sink: Script | Live, run: int, sides: tuple[Past, Past], pages: Pages, progress: Progress
) -> list[Difference]:
    """Compare the tables before and after a run of consecutive transactions, and give ``sink`` the rows to undo.

    Return each table's difference. A table that cannot be undone is only counted, and the plan records why it is left out.
    Raises Objection.
    """
    names = plan.order.tables
    renamed = {one.oid for one in plan.present.tables if names and one.is_among(names)}
    names = names + [one.label for one in sides[1].tables if one.oid in renamed and not one.is_among(names)]
    differences, notes = candidates(*sides, None, pages, names)
    has_ddl, chosen = any(note.startswith(DDL_NOTE) for note in notes), []
    plan.notes += notes
    for difference in differences:
        await probe(difference)
        try:
            chosen.append((difference, *await plan.target_of(difference, has_ddl=has_ddl)))
        except LeftOut as why:
            plan.notes += await measure(difference, progress)
            if difference.count or difference.gap:
                plan.leave_out(difference.table, str(why))
            if difference.result.deleted or (difference.gap and difference.most_deleted):
                plan.lost_from = difference.table.label
    plan.doubts += _omitted_children([target for _, target, _ in chosen], sides[1], pages, names)
    objects = next(one.file for one in sides[1].tables if one.label == "pg_catalog.pg_largeobject")
    if chosen and (pages.deleted[objects] or pages.updated[objects]):
        plan.doubts.append("the mistake has changed or removed large objects, which do not return")
    for past in sides:
        await past.read(PREPARING)
    for difference, target, fields in chosen:
        await sink.add(target, fields, run, images_of(difference, progress))
        if difference.has_new_keys:
            plan.take_whole_rows(target, difference.lost_keys)
    await plan.reversals.add(*sides, pages, names)
    if not plan.order.columns:
        await plan.sequences.add(*sides, plan.present, plan.order.tables)
    return differences
