"""What a control plane tells the job that fills a schema-only or masked branch."""

from typing import Annotated, Any

import msgspec

from neon_services.ground.validation import about

TIMEOUT_S = 12 * 3600.0  #: the time limit of one copy
ANY = "*"
COLUMNS_BYTES_MAX = 512 << 10  #: the limit for the digests of all columns that wildcards cover

_Text = Annotated[str, msgspec.Meta(max_length=10_000, pattern=r"\A[^\x00]*\Z")]


class Rule(msgspec.Struct, frozen=True, omit_defaults=True):
    """A masking rule, which says what the copy gets of a column."""

    database_name: Annotated[_Text, about("With keep, * matches any name, also in the next three.")]
    schema_name: _Text
    table_name: _Text
    column_name: _Text
    masking_function: Annotated[_Text | None, about("SQL over the original row. A rule has this, masking_value or keep.")] = (
        None
    )
    masking_value: Annotated[_Text | None, about("A constant.")] = None
    keep: Annotated[bool, about("Copy the original value.")] = False

    @property
    def path(self) -> tuple[str, ...]:
        """Return the names of the database, schema, table and column."""
        return self.database_name, self.schema_name, self.table_name, self.column_name


class CopyOrder(msgspec.Struct, frozen=True):
    """The job's order in ``spec.copy``. The rest of the specification is that of a primary on the new, empty timeline."""

    source: dict[str, Any]  #: the specification of a primary on a disposable branch of the parent
    rules: list[Rule] | None = None  #: None: copy no rows
    approved_columns: str | None = None  #: digests of those that a wildcard may keep; None: all
    reports_columns: bool = False  #: the agent answers with their digests, which an earlier control plane would refuse
