"""A compute within a job's compute_ctl, which no client can reach."""

import asyncio
import shutil
from dataclasses import replace

from neon_services.compute.datadir.datadir import DataDirectory
from neon_services.compute.node.node import ComputeNode, ComputeOptions
from neon_services.compute.sessions import Server
from neon_services.compute.spec import ComputeSpec, Option
from neon_services.compute.spec_schema import SettingText
from neon_services.compute_host.writeback import WritebackWatch
from neon_services.ground.errors import NeonError

_START_TIMEOUT_S = 120.0
_QUIET = {"log_min_duration_statement": "-1"}  # a job's statements can have rows, and the key of a masking rule


class JobNode(ComputeNode):
    """A job's private compute, which starts as soon as it is constructed."""

    def __init__(self, options: ComputeOptions, spec: ComputeSpec, name: str, settings: dict[str, str]) -> None:
        own = (Option(setting, SettingText(value)) for setting, value in (_QUIET | settings).items())
        options = replace(options, pgdata=options.pgdata.with_name(name), park=False, pooler_port=None)
        super().__init__(options, replace(spec, settings=(*spec.settings, *own)))
        self._serving: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self.life = asyncio.create_task(self.run())

    async def _make_directory(self) -> DataDirectory:
        directory = await super()._make_directory()
        self._system_settings = {}  # the parent's ALTER SYSTEM would outrank the job's settings
        return directory

    async def _start(self, writeback: WritebackWatch) -> None:
        await super()._start(writeback)
        self._serving.set_result(0)

    async def serving(self) -> Server:
        """Wait until it serves. Raises NeonError."""
        await asyncio.wait([self._serving, self.life], timeout=_START_TIMEOUT_S, return_when=asyncio.FIRST_COMPLETED)
        if not self._serving.done() or self.status.error:
            raise NeonError(
                f"the job's compute did not start: {self.status.error or 'no answer from the storage'}: check that the "
                "pageserver and the safekeepers are up and run this release"
            )
        return self.server

    async def end(self, mode: str) -> int:
        """Stop the compute, and return its exit code."""
        self.request_stop(mode)
        code = await asyncio.shield(self.life)
        if (shared_memory := self.options.pgdata / "pg_dynshmem").is_symlink() and shared_memory.exists():
            shutil.rmtree(shared_memory.readlink())
        return code
