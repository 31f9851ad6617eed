# All external traffic of app goes through the container vpn, which may run on another host. See docs/vpn.md.
#
#   docker compose -f vpn.yml --profile vpn up -d    # on the host that has your provider's wg0.conf
#   docker compose -f vpn.yml up -d                  # on the other hosts
name: private

services:
  vpn:
    image: linuxserver/wireguard
    profiles: [vpn]
    restart: always
    cap_add: [NET_ADMIN]
    devices: [/dev/net/tun]
    sysctls: [net.ipv4.conf.all.src_valid_mark=1]
    volumes: [./wg0.conf:/config/wg_confs/wg0.conf:ro]
    networks:
      default: {ipv4_address: 10.60.0.254}

  app:
    image: linuxserver/qbittorrent
    restart: always
    dns: 10.2.0.1 # the provider's resolver, from the line DNS in wg0.conf
    ports: ["8080:8080"]

networks:
  default:
    driver: isthmus:latest
    driver_opts: {gateway: "vpn:10.60.0.254"}
    ipam:
      driver: isthmus:latest
      config:
        - subnet: 10.60.0.0/24
