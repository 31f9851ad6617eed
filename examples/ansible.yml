# Installs the Debian package on all hosts of an inventory, or upgrades it. See docs/install.md.
#
#   isthmus_package   path of the package on the control node
#   isthmus_key_file  path of the cluster key on the control node
#   isthmus_join      optional; hosts that a new host contacts, by default the first three names of the inventory
#   isthmus_retries   optional; number of health checks, 2 s apart, before the run fails

- name: Install isthmus on new hosts, in parallel
  hosts: all
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Copy the package
      ansible.builtin.copy:
        src: "{{ isthmus_package }}"
        dest: /var/cache/isthmus.deb
        mode: "0644"

    - name: Create the settings directory
      ansible.builtin.file:
        path: /etc/isthmus
        state: directory
        mode: "0755"

    - name: Copy the cluster key
      ansible.builtin.copy:
        src: "{{ isthmus_key_file }}"
        dest: /etc/isthmus/key
        mode: "0600"
        force: false # Another key would separate a member from its cluster.
      diff: false

    - name: Write the initial settings
      ansible.builtin.copy:
        content: |
          JOIN={{ isthmus_join | default(groups['all'][:3] | join(',')) }}
        dest: /etc/isthmus/isthmus.conf
        mode: "0644"
        force: false

    - name: Look for an installed package
      ansible.builtin.stat:
        path: /usr/bin/isthmus
      register: program

    - name: Install the package
      ansible.builtin.apt:
        deb: /var/cache/isthmus.deb
      when: not program.stat.exists

    - &await_health
      name: Wait until the host has no problems and reaches the other hosts
      ansible.builtin.shell: systemctl is-active isthmus >&2 && isthmus status --json
      register: status
      vars:
        report: "{{ status.stdout | from_json }}"
        alive: "{{ report.members | selectattr('state', 'eq', 'alive') | list }}"
      until: # A cluster exists once the first network has been created.
        - status.rc == 0
        - report.cluster is defined or report.ledger.waiting | default([]) | selectattr('error', 'defined') | list == []
        - report.cluster is not defined or report.ledger.reachable and alive | length >= ansible_play_hosts_all | length
      retries: "{{ isthmus_retries | default(60) }}"
      delay: 2
      changed_when: false
      tags: health

- name: Upgrade isthmus, one host at a time
  hosts: all
  become: true
  gather_facts: false
  any_errors_fatal: true
  serial: 1
  tasks:
    - name: Upgrade the package
      ansible.builtin.apt:
        deb: /var/cache/isthmus.deb

    - *await_health
