- name: Packages
  ansible.builtin.import_tasks: packages.yml

- name: Files and nodes
  ansible.builtin.import_tasks: files.yml

- name: The database
  ansible.builtin.import_tasks: database.yml

- name: Restart the nodes that run an old program, and then the agents
  ansible.builtin.include_tasks: restart.yml
  run_once: true
  loop: >-
    {{ groups.regent_nodes | select('in', ansible_play_hosts) | product([['regent', 'regent', 'server', 'node']]) | list
     + groups.regent_databases | select('in', ansible_play_hosts)
       | product([['regent-agent', 'postgres', 'agent', 'agent']]) | list }}
  vars:
    regent_host: "{{ item.0 }}"
    regent_unit: "{{ item.1.0 }}"
    regent_check: runuser -u {{ item.1.1 }} -- regent {{ item.1.2 }} --config /etc/regent/{{ item.1.3 }}.toml --check
