"""The life cycle of tenants and their timelines: attach, create, branch, import, delete."""
