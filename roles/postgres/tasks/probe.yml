# Publishes postgres_offered: the majors on whose installed build a compute of this release has started here.
- name: Query the Postgres builds that another instance of this machine has installed
  neon_postgres_info:
    majors: "{{ __postgres_majors }}"
  register: __postgres_machine
  when: __postgres_host.builds is not defined

- name: Probe the builds
  vars:
    __postgres_found: "{{ __postgres_host if __postgres_machine is skipped else __postgres_machine }}"
    __postgres_mark: "{{ neon_services_release_dir }}/postgres/pg{{ item.major }}-{{ item.version }}/.probed"
  block:
    - name: Check that a compute starts on each new build
      ansible.builtin.command:
        argv: >-
          {{ ['systemd-run', '--quiet', '--wait', '--pipe', '--collect']
             + __postgres_probe_unit.splitlines() | select | map('regex_replace', '^', '--property=') | list
             + [neon_services_release_dir ~ '/bin/python3', '-m', 'neon_services.local.start_probe', item.major | string] }}
      loop: "{{ __postgres_found.builds | default([]) }}"
      when: __postgres_mark not in __postgres_found.probed
      changed_when: false

    - name: Mark these builds as probed
      neon_files:
        files: [{path: "{{ __postgres_mark }}", content: ""}]
      loop: "{{ __postgres_found.builds | default([]) }}"
      when: __postgres_mark not in __postgres_found.probed

    - name: Record the majors, cores and memory that this host can offer
      ansible.builtin.set_fact:
        postgres_offered: "{{ __postgres_found.builds | map(attribute='major') | list }}"
        postgres_host_size:
          cores: "{{ __postgres_found.cores }}"
          memory_bytes: "{{ __postgres_found.memory_bytes }}"
          guaranteed_units: "{{ compute_agent_compute_units | default(omit) }}"
