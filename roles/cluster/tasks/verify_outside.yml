- name: Check the outside services from the deployed hosts
  ansible.builtin.import_tasks: ask_outside.yml
  vars:
    __cluster_is_deployed: true

- name: Warn about tolerated outages
  ansible.builtin.debug:
    msg: "{{ __cluster_outages.tolerated | map('regex_replace', '^', 'WARNING: ') | list + ['Run site.yml again when that is repaired.'] }}"
  run_once: true
  when: __cluster_outages.tolerated | length > 0

- name: Fail if an outside service does not work
  ansible.builtin.assert:
    that: __cluster_outages.refused | length == 0
    fail_msg: "The cluster is deployed, but this does not work:\n{{ __cluster_outages.refused | map('regex_replace', '^', '- ') | join('\n') }}"
    quiet: true
  run_once: true
