argument_specs:
  main:
    short_description: Install the distribution's Postgres, without a cluster of its own
    options:
      postgres_version:
        description: >-
          Postgres major version to install. Defaults to that of the Debian release (15 on Debian 12, 17 on Debian 13).
        type: int
      postgres_kept_builds:
        description: Internal. Builds whose packages stay on the host for a rollback.
        type: list
        elements: str
      postgres_extra_packages:
        description: Additional Debian packages, such as extensions.
        type: list
        elements: str
        default: []
