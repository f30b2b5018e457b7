"""The entry point of ``neon-local``. It imports the command only when Ctrl-C can end that without a traceback."""

import sys


def main() -> int:
    try:
        from neon_services.local import command

        return command.main()
    except KeyboardInterrupt:
        return 0


if __name__ == "__main__":
    sys.exit(main())
