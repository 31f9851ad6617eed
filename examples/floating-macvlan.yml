# An address that moves between containers in a macvlan network. Run the same file on each host; see
# docs/floating-address.md.
# If you add a database, run it on only one host; see docs/compose.md.
name: floating-macvlan

services:
  web:
    image: nginx:alpine
    restart: always
    # The network namespace belongs to keepalived, so that the server can restart by itself.
    network_mode: service:keepalived

  keepalived:
    image: keepalived:local
    pull_policy: never
    build:
      dockerfile_inline: |
        FROM alpine:3
        RUN apk add --no-cache keepalived
    restart: always
    networks:
      lan:
        # driver_opts: {allow_from: "any:80 keepalived"}
    cap_add: [NET_ADMIN]
    command: keepalived --dont-fork --log-console --vrrp -f /etc/keepalived.conf -p /run/main.pid -r /run/vrrp.pid
    # A PID file that survives a power failure would prevent the next start.
    tmpfs: [/run]
    configs:
      - {source: keepalived, target: /etc/keepalived.conf}

configs:
  keepalived:
    content: |
      global_defs {
        enable_script_security
      }
      vrrp_script web {
        script "/bin/busybox wget -qO /dev/null http://127.0.0.1:80/"
        user root
        interval 1
        timeout 3
        fall 2
      }
      vrrp_instance web {
        interface eth0
        virtual_router_id 52
        nopreempt
        garp_master_delay 1
        garp_master_refresh 10
        virtual_ipaddress {
          192.168.7.101/32
        }
        track_script {
          web
        }
      }

networks:
  lan:
    driver: ${DRIVER:-isthmus:latest}
    driver_opts: {mode: macvlan, parent: eth0}
    ipam:
      driver: ${DRIVER:-isthmus:latest}
      config:
        - {subnet: 192.168.7.0/24, gateway: 192.168.7.1, ip_range: 192.168.7.128/25}
