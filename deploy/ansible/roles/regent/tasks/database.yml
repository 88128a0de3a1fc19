- name: Look for the passwords of Regent's roles
  ansible.builtin.stat: { path: /var/lib/regent-agent/pgpass }
  register: regent_passfile

- name: Find the hosts that have them
  ansible.builtin.set_fact:
    regent_sources: >-
      {{ ansible_play_hosts | map('extract', hostvars) | selectattr('regent_passfile.stat.exists')
         | map(attribute='inventory_hostname') | list }}

# Skip this if the service has ever run, so that it never gets a second, empty database.
- name: Make the first data directory
  when:
    - inventory_hostname == groups.regent_databases[0]
    - regent_sources == []
    - (regent_explained.stdout | from_json).role is none
  ansible.builtin.shell:
    cmd: >-
      install -o postgres -m 600 /dev/stdin app-password && trap 'rm app-password' EXIT &&
      runuser -u postgres -- regent agent init --config /etc/regent/agent.toml --app-password-file app-password
      --app-user {{ regent_app_user | quote }} --app-database {{ regent_app_database | quote }}
    stdin: "{{ lookup('ansible.builtin.password', regent_dir ~ '/app-password chars=ascii_letters,digits') }}"
    chdir: /var/lib/regent-agent

- name: Agents
  when: inventory_hostname in groups.regent_databases
  block:
    - name: Read the passwords
      ansible.builtin.slurp: { src: /var/lib/regent-agent/pgpass }
      delegate_to: "{{ (regent_sources + groups.regent_databases)[0] }}"
      register: regent_passwords
      no_log: true

    - name: Give them to the other hosts
      ansible.builtin.copy:
        content: "{{ regent_passwords.content | b64decode }}"
        dest: /var/lib/regent-agent/pgpass
        owner: postgres
        mode: "600"
        force: false
      no_log: true

    - name: Start the agent
      ansible.builtin.systemd: { name: regent-agent, enabled: true, state: started }

- name: Wait for the database
  ansible.builtin.import_tasks: wait.yml
