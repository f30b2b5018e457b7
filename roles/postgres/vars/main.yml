__postgres_packages: /var/cache/neon/postgres
__postgres_sources: /etc/apt/sources.list.d/neon-postgres.sources
__postgres_majors: "{{ postgres_versions | neon_majors }}"
__postgres_servers: "{{ __postgres_majors | map('regex_replace', '^', 'postgresql-') | list }}"
__postgres_needed: >-
  {{ __postgres_servers + __postgres_servers | product(postgres_extensions | neon_list) | map('join', '-') | list
     + neon_extensions | default([]) | neon_list | neon_extension_packages(__postgres_majors) + (['locales'] if postgres_locales else []) }}
__postgres_not_offered: No package matching|no available installation candidate
# The probe has no authentication, so it gets a network of its own. RemoveIPC would also hit other processes of its user.
__postgres_probe_unit: |
  {{ cluster_sandbox }}
  {{ cluster_compute_sandbox }}
  SystemCallFilter=seccomp
  User=postgres
  PrivateNetwork=yes
  PrivateIPC=yes
  RemoveIPC=no
  TemporaryFileSystem=/dev/shm:mode=1777
  RuntimeMaxSec=1200
  Environment=NEON_LIB_DIR={{ neon_services_release_dir }}/postgres
__postgres_chosen: "{{ [postgres_update_to | default([]) | neon_list] | flatten | map('string') | list }}"
