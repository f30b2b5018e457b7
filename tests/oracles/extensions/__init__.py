"""The supported extensions: their own tests, their data on cold computes, and their use by a project's owner."""
