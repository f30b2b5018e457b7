- name: Download the object store on the control node
  neon_artifact:
    project: "{{ object_store_project }}"
    cache: "{{ object_store_cache }}"
    wanted:
      - kind: tool
        suite: "{{ ansible_facts['distribution_release'] }}"
        machine: "{{ ansible_facts['architecture'] }}"
        python_version: "{{ ansible_facts['python_version'].split('.')[:2] | join('.') }}"
        requirements: "{{ lookup('ansible.builtin.file', 'requirements.txt') }}"
  register: __object_store_tool
  delegate_to: localhost
  connection: local
  become: false
  vars:
    ansible_python_interpreter: "{{ ansible_playbook_python }}"

- name: Unpack the object store, if it is missing
  neon_install:
    artifacts:
      - dest: /opt/seaweedfs/{{ __object_store_tool.artifacts[0].name }}
        archive: "{{ __object_store_tool.artifacts[0].archive }}"
