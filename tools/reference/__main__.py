"""Regenerate docs/reference from the code."""

import argparse
import sys

from tools.reference import extensions, limits, metrics, openapi, pages, settings, variables


def files() -> dict[str, str]:
    """Return the generated content of each reference file, by name."""
    return {
        "variables.md": variables.page(),
        "api.md": openapi.page(),
        "openapi.yaml": openapi.text(),
        "settings.md": settings.page(),
        "metrics.md": metrics.page(),
        "extensions.md": extensions.page(),
        "limits.md": limits.page(),
    }


if __name__ == "__main__":
    parser = argparse.ArgumentParser("python -m tools.reference", description=__doc__)
    parser.add_argument("--check", action="store_true", help="write nothing, and fail if a file is out of date")
    sys.exit(pages.update(files(), check=parser.parse_args().check))
