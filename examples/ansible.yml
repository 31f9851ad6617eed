# Installs the Debian package on all hosts of an inventory, or changes its version. See docs/install.md.
#
#   isthmus_package      path of the package on the control node
#   isthmus_key_file     path of the cluster key on the control node; used only if no host of the inventory provides the key
#   isthmus_new_cluster  optional; true confirms that an inventory of only new hosts forms a new cluster
#   isthmus_join         optional; hosts that a new host contacts, by default three names of the inventory
#   isthmus_retries      optional; number of health checks, 2 s apart, before the run fails

- name: Install isthmus on new hosts, in parallel
  hosts: all
  become: true
  gather_facts: false
  any_errors_fatal: true
  vars:
    new_hosts: "{{ ansible_play_hosts_all | map('extract', hostvars) | rejectattr('program.stat.exists') | map(attribute='inventory_hostname') | list }}"
    members: "{{ groups['all'] | reject('in', new_hosts) | list }}" # Hosts that --limit excludes count as members.
    unconfirmed_cluster: "{{ members == [] and isthmus_join is not defined and not isthmus_new_cluster | default(false) | bool }}"
  tasks:
    - name: Look for an installed package
      ansible.builtin.stat:
        path: /usr/bin/isthmus
      register: program

    - name: Refuse a single host that would join no cluster
      ansible.builtin.fail:
        msg: >-
          {{ inventory_hostname }} would form a new cluster, because the inventory contains no other host.
          To join an existing cluster, add its hosts to the inventory. To create a new cluster, add -e isthmus_new_cluster=true.
      when: unconfirmed_cluster | bool and new_hosts | length == 1

    - name: Confirm that these hosts form a NEW cluster, because none of them has isthmus
      ansible.builtin.pause:
        prompt: Press Enter to create a new cluster. To join an existing cluster, press Ctrl+C and A, and add its hosts to the inventory
      when: unconfirmed_cluster | bool and not ansible_check_mode

    # The key file on the control node is outdated after isthmus key rotate.
    - name: Read the current key from the members
      ansible.builtin.command: isthmus invite --key
      delegate_to: "{{ item }}"
      loop: "{{ members[:3] if new_hosts else [] }}"
      register: member_keys
      run_once: true
      no_log: true
      check_mode: false
      changed_when: false
      failed_when: false
      ignore_unreachable: true

    - name: Copy the package
      ansible.builtin.copy:
        src: "{{ isthmus_package }}"
        dest: /var/cache/isthmus.deb
        mode: "0644"
      register: package

    - name: Set up a new host
      when: not program.stat.exists
      block:
        - name: Create the settings directory
          ansible.builtin.file:
            path: /etc/isthmus
            state: directory
            mode: "0755"

        - name: Write the cluster key
          vars:
            current: "{{ member_keys.results | default([]) | selectattr('rc', 'defined') | selectattr('rc', 'eq', 0) | list }}"
          ansible.builtin.copy:
            content: "{{ current[0].stdout ~ '\n' if current else omit }}"
            src: "{{ omit if current else isthmus_key_file }}"
            dest: /etc/isthmus/key
            mode: "0600"
            force: false # Another key would separate a member from its cluster.
          diff: false

        - name: Write the initial settings
          ansible.builtin.copy:
            content: |
              JOIN={{ isthmus_join | default((members + new_hosts)[:3] | join(',')) }}
            dest: /etc/isthmus/isthmus.conf
            mode: "0644"
            force: false

        - name: Install the package
          ansible.builtin.apt:
            deb: /var/cache/isthmus.deb
          when: not ansible_check_mode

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
      when: not ansible_check_mode
      tags: health

- name: Upgrade or downgrade isthmus, one host at a time
  hosts: all
  become: true
  gather_facts: false
  any_errors_fatal: true
  serial: 1
  tasks:
    - name: Install the new version of the package
      ansible.builtin.apt:
        deb: /var/cache/isthmus.deb
        allow_downgrade: true
      when: not (ansible_check_mode and package is changed) # A check has not copied the package.

    - *await_health
