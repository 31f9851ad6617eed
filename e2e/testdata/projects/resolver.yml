# Services with the highest addresses of the subnet.
services:
  resolver:
    image: lab/box
    command: box serve
    networks: {default: {ipv4_address: 10.71.0.254}}
  filter:
    image: lab/box
    command: box serve
    networks: {default: {ipv4_address: 10.71.0.253}}
  client:
    image: lab/box
    command: box serve

networks:
  default:
    driver: ${DRIVER}
    driver_opts: {} # OPTIONS
    ipam: {driver: "${IPAM}", config: [{subnet: 10.71.0.0/24}]}
