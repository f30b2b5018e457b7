# Postgres major to install: by default the one that the Debian release ships.
postgres_version: "{{ {'bookworm': 15, 'trixie': 17, 'noble': 16}[ansible_facts['distribution_release']] | default(15) }}"
# All majors to install.
postgres_versions: ["{{ postgres_version }}"]
# Builds whose packages are kept on the host, to change to them or to go back.
postgres_kept_builds: "{{ postgres_builds | default([]) | map(attribute='version') | list }}"
# Packages to install besides the server, such as extensions.
postgres_extra_packages: []
# Installed as postgresql-MAJOR-NAME for each major.
postgres_extensions: []
postgres_locales: []
# PGDG's apt repository or a mirror of it, and the text of its signing key if that is not PGDG's.
postgres_repository_url: ""
postgres_repository_key: ""
