# Three hosts, each with a coordinator (regent_nodes) and a database instance (regent_databases).
# A host can also be in only one of the two groups.
regent_nodes:
  hosts:
    db1: { regent_ip: 10.0.0.1, regent_place: eu/a }
    db2: { regent_ip: 10.0.0.2, regent_place: eu/b }
    db3: { regent_ip: 10.0.0.3, regent_place: eu/c }
regent_databases:
  hosts:
    db1:
    db2:
    db3:
all:
  vars:
    # To connect as another user, also set ansible_become: true.
    ansible_user: root
    regent_trust_domain: example.org
    regent_service: orders
