- name: Install or upgrade Regent
  hosts: regent_nodes:regent_databases
  # The next host must not be touched while one is not back.
  any_errors_fatal: true
  roles: [regent]
