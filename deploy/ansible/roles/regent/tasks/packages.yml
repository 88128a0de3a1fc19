- name: Copy the package
  ansible.builtin.copy: { src: "{{ regent_package }}", dest: /var/cache/regent.deb, mode: "644" }

- name: Install the package
  ansible.builtin.apt: { deb: /var/cache/regent.deb }

- name: PostgreSQL
  when: inventory_hostname in groups.regent_databases
  block:
    - name: Make the directory for the next file
      ansible.builtin.file: { path: /etc/postgresql-common/createcluster.d, state: directory, mode: "755" }

    - name: Keep Debian from making a database of its own
      ansible.builtin.copy:
        content: "create_main_cluster = false\n"
        dest: /etc/postgresql-common/createcluster.d/regent.conf
        mode: "644"

    - name: Install PostgreSQL
      ansible.builtin.apt: { name: "{{ regent_postgresql_package }}" }
