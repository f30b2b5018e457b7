# Each host has a key of its own, which never leaves it; the authority's stays on the control node.
- name: Create the private CA, unless preflight created it
  neon_secrets:
    directory: "{{ cluster_secrets_dir }}"
    authorities: [{directory: "{{ endpoint_certificate_dir }}", zone: "{{ endpoint_certificate_zone }}"}]
  register: __endpoint_certificate_private
  failed_when: __endpoint_certificate_private is failed or __endpoint_certificate_private.faults | length > 0
  run_once: true
  when: not endpoint_certificate_authority_file and __cluster_secrets is not defined

- name: Ensure that the host has a private key
  neon_certificate:
    path: "{{ endpoint_certificate_installed }}"
    owner: "{{ endpoint_certificate_user }}"
    names: "{{ __endpoint_certificate_names }}"
    authority: "{{ lookup('ansible.builtin.file', __endpoint_certificate_authority | neon_located) }}"
  vars:
    ansible_python_interpreter: "{{ neon_services_release_dir }}/bin/python3"
  register: __endpoint_certificate_here
  when: not ansible_check_mode # a bare host has no interpreter yet that could make one

- name: Sign and install the host's certificate
  neon_files:
    files:
      - path: "{{ endpoint_certificate_installed }}"
        content: >-
          {{ __endpoint_certificate_here.public_key
             | neon_signed(__endpoint_certificate_authority, __endpoint_certificate_authority_key, __endpoint_certificate_names) }}
  when: __endpoint_certificate_here.wanted | default(false)
