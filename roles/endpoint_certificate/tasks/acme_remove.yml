# A host has only some of the units, and systemctl accepts a pattern without a match.
- name: Stop the ACME timers and services
  ansible.builtin.command: # noqa: command-instead-of-module
    argv: [systemctl, stop, neon-acme-*]
    removes: "{{ __endpoint_certificate_acme_dir }}"
  register: __endpoint_certificate_stopped
  when: __cluster_seen.configured is undefined or __endpoint_certificate_acme_dir | normpath in __cluster_seen.configured

# The directory goes last, so that the next run finishes one that was cut off.
- name: Remove the ACME units, the certificate's copy and the DNS credentials # noqa: no-handler
  ansible.builtin.file:
    path: "{{ item }}"
    state: absent
  loop: >-
    {{ ['/etc/systemd/system/timers.target.wants'] | product(__endpoint_certificate_units | select('search', 'timer$')) | map('join', '/') | list
       + ['/etc/systemd/system'] | product(__endpoint_certificate_units) | map('join', '/') | list
       + [__endpoint_certificate_copy, __endpoint_certificate_acme_dir] }}
  when: __endpoint_certificate_stopped is changed
