argument_specs:
  main:
    short_description: Install the distribution's Postgres, without a cluster of its own
    options:
      postgres_version:
        description: >-
          Postgres major version to install. Defaults to that of the distribution (15 on Debian 12, 17 on Debian 13, 16 on Ubuntu 24.04).
        type: int
      postgres_versions:
        description: >-
          All Postgres majors to install, from 15 to 19. Defaults to postgres_version alone. Every pageserver needs every major of
          the compute hosts.
        type: list
        elements: int
      postgres_repository_url:
        description: URL of PGDG's apt repository, or of a mirror. Empty uses only the host's own apt sources.
        type: str
        default: ""
      postgres_repository_key:
        description: Signing key of that repository, as ASCII-armored text. Empty uses PGDG's key from the host's package postgresql-common.
        type: str
        default: ""
      postgres_extensions:
        description: Extensions to install for each major. C(pgvector) stands for the packages C(postgresql-MAJOR-pgvector).
        type: list
        elements: str
        default: []
      postgres_locales:
        description: Locales to generate on compute hosts and pageservers, such as C(en_US.UTF-8).
        type: list
        elements: str
        default: []
      postgres_kept_builds:
        description: Internal. Builds whose packages stay on the host for a rollback.
        type: list
        elements: str
      postgres_extra_packages:
        description: Additional Debian packages, such as extensions.
        type: list
        elements: str
        default: []
