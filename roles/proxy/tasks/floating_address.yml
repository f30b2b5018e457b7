- name: Install the program that holds the floating address
  neon_files:
    files:
      - {path: "{{ __proxy_floating_program }}", content: "{{ lookup('ansible.builtin.file', 'floating_address.py', rstrip=false) }}"}

# The holder comes last: the keepalived of release 0.5.0 on another host would take the address as soon as the holder's is gone.
- name: Enable and start the service of the floating address
  neon_service: &service
    name: floating_address.service
    unit: "{{ lookup('ansible.builtin.template', 'floating_address.service.j2') }}"
    reads: ["{{ __proxy_floating_program }}"]
  when: not __proxy_floating.holds

- name: Enable and start the service of the floating address on its holder
  neon_service: *service
  when: __proxy_floating.holds

- name: Remove the files of keepalived
  ansible.builtin.file:
    path: "{{ __proxy_floating_program | dirname }}/{{ item }}"
    state: absent
  loop: [floating_address.py, keepalived.conf]
  when: __proxy_floating.has_keepalived
