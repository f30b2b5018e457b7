- name: Enable and start the mirror
  neon_service:
    name: bucket_mirror.service
    unit: "{{ lookup('ansible.builtin.template', 'bucket_mirror.service.j2') }}"
    code: "{{ {neon_services_release_dir: neon_services_programs['neon-mirror']} }}"
    reads: ["{{ __bucket_mirror_credentials_file }}"]
    data: "{{ bucket_mirror_local_path or omit }}"
    status_url: http://{{ cluster_local_address }}:{{ bucket_mirror_http_port }}/status

# The first copy of a large project may take hours, and the run does not wait for that.
- name: Check that the mirror reads the cluster's bucket and writes restore points
  neon_api:
    url: http://{{ cluster_local_address }}:{{ bucket_mirror_http_port }}/status
  register: __bucket_mirror_status
  until: __bucket_mirror_status.json.works | default(false)
  retries: 30
  delay: 2
  when: not ansible_check_mode
