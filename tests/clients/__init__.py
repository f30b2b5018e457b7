"""Published clients against our services, in a network namespace with only loopback: ``python -m tests.clients --help``."""

from tests.harness.manual import REPOSITORY

INSTALLED = REPOSITORY / "build/clients"


def install_neonctl(shell):
    """Give a shell the published CLI, without telemetry. npx finds it, and downloads nothing."""
    shell.install("neonctl", "node", INSTALLED / "cli/node_modules/neon/dist/cli.js", "--no-analytics")
    (shell.directory / "node_modules/.bin").mkdir(parents=True)
    (shell.directory / "node_modules/.bin/neonctl").symlink_to(shell.directory / ".programs/neonctl")
    shell.environment |= {"NO_UPDATE_NOTIFIER": "1", "npm_config_offline": "true"}
