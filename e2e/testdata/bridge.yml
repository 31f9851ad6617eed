# A project that has changed its driver, and has kept the options of Docker's bridge.
networks:
  default:
    driver: isthmus:latest
    driver_opts:
      mode: host-gw
      com.docker.network.bridge.enable_icc: "false"
      com.docker.network.bridge.host_binding_ipv4: 127.0.0.1
    ipam: {driver: "isthmus:latest", config: [{subnet: 10.56.0.0/24}]}

services:
  web:
    container_name: web
    image: lab/box
    command: box identify
    ports: ["8080:7002"]
  db:
    image: lab/box
    command: box identify
    ports: ["127.0.0.1:5432:7002"]
