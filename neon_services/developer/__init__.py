"""The commands for a branch's history, which neon-dev and neon-admin share. See docs/use/neon-dev.md."""
