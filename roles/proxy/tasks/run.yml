# One at a time: if a reload is not enough, the clients of the one that restarts connect to another.
- name: Enable and start the proxy
  neon_service:
    name: proxy.service
    unit: "{{ lookup('ansible.builtin.template', 'proxy.service.j2') }}"
    code: "{{ {neon_services_release_dir: neon_services_programs.proxy} }}"
    status_url: http://{{ cluster_local_address }}:{{ proxy_http_port }}/status
  throttle: 1
