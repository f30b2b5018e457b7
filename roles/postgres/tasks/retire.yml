# Preflight has checked that nothing uses these majors. Their packages stay, as after playbooks/uninstall.yml.
- name: Release the hold on removed majors
  ansible.builtin.dpkg_selections:
    name: postgresql-{{ item }}
    selection: install
  loop: "{{ __postgres_host.removed | default([]) }}"

- name: Unlink the libraries of removed majors
  ansible.builtin.file:
    path: /usr/lib/neon/pg{{ item }}
    state: absent
  loop: "{{ __postgres_host.removed | default([]) }}"
