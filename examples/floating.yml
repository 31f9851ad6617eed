# A published port behind an address that moves between the hosts. Run the same file on each host; see
# docs/floating-address.md.
# If you add a database, run it on only one host; see docs/compose.md.
name: floating

services:
  web:
    image: nginx:alpine
    restart: always
    ports: ["80:80"]
    networks: [app]

  keepalived:
    image: keepalived:local
    pull_policy: never
    build:
      dockerfile_inline: |
        FROM alpine:3
        RUN apk add --no-cache keepalived
    restart: always
    network_mode: host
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
        virtual_router_id 51
        nopreempt
        garp_master_delay 1
        garp_master_refresh 10
        virtual_ipaddress {
          192.168.7.100/32
        }
        track_script {
          web
        }
      }

networks:
  app:
    driver: ${DRIVER:-isthmus:latest}
    driver_opts: {mode: vxlan}
    ipam:
      driver: ${DRIVER:-isthmus:latest}
      config:
        - subnet: 10.51.0.0/24
