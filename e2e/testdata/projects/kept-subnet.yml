# A project that keeps the subnet that Docker gives to its first bridge network.
services:
  web:
    image: lab/box
    command: box serve
    ports: ["8080:80"]

networks:
  default:
    driver: ${DRIVER}
    ipam: {driver: "${IPAM}", config: [{subnet: 172.18.0.0/16}]}
