"""List each command of the manual with what runs it."""

from tests.harness.manual import commands
from tests.harness.manual.coverage import MENTIONED, NOT_RUN, runners

if __name__ == "__main__":
    found = runners()
    for command, pages in commands().items():
        excuse = MENTIONED.get(command) or NOT_RUN.get(command, "no test takes it")
        print(f"{command}\n    {', '.join(pages)}: {', '.join(found.get(command, [f'NOT RUN: {excuse}']))}")
