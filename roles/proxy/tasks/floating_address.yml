- name: Install the program that holds the floating address
  neon_files:
    files:
      - {path: "{{ __proxy_floating_program }}", content: "{{ lookup('ansible.builtin.file', 'floating_address.py', rstrip=false) }}"}

- name: Enable and start the service of the floating address
  neon_service:
    name: floating_address.service
    unit: "{{ lookup('ansible.builtin.template', 'floating_address.service.j2') }}"
    reads: ["{{ __proxy_floating_program }}"]
