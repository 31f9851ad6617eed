# A service whose own rules depend on the names of its interfaces.
services:
  vpn:
    image: lab/box
    command: box serve
    restart: always
    ports: ["8081:80"]
    networks:
      outer: {interface_name: eth0, ipv4_address: 10.72.0.10}
      inner: {interface_name: eth1, ipv4_address: 10.73.0.10}

networks:
  outer:
    driver: ${DRIVER}
    ipam: {driver: "${IPAM}", config: [{subnet: 10.72.0.0/24}]}
  inner:
    driver: ${DRIVER}
    ipam: {driver: "${IPAM}", config: [{subnet: 10.73.0.0/24}]}
