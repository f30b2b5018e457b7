"""Commands that an earlier release offered under another name."""

import runpy
import sys


def run_moved(old: str, new: str) -> None:
    """Run the module ``new`` as ``python -m`` does, with a deprecation note."""
    print(f"warning: python -m {old} is deprecated: use python -m {new}", file=sys.stderr)
    runpy.run_module(new, run_name="__main__", alter_sys=True)
