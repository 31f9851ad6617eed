# Static addresses, MAC addresses and interface names.
x-box: &box
  image: lab/box
  command: [box, serve]
  stop_grace_period: 0s

services:
  dns:
    <<: *box
    profiles: [one]
    networks:
      lan:
        ipv4_address: 10.48.0.7
        ipv6_address: fd48::7
        mac_address: "02:42:0a:30:00:07"
        interface_name: lan5
        link_local_ips: [169.254.8.7]
  mail:
    <<: *box
    profiles: [one]
    networks:
      lan:
        ipv4_address: 10.48.0.15
        ipv6_address: fd48::f
        interface_name: wan
        driver_opts:
          com.docker.network.endpoint.sysctls: net.ipv4.conf.IFNAME.log_martians=1
  cache:
    <<: *box
    profiles: [two]
    networks:
      lan:
        ipv4_address: 10.48.0.2
        ipv6_address: fd48::2
      dynamic:
  job:
    <<: *box
    networks: [dynamic]

networks:
  lan:
    driver: ${DRIVER}
    driver_opts:
      mode: ${MODE}
    enable_ipv6: true
    ipam:
      driver: ${IPAM}
      config:
        - subnet: 10.48.0.0/24
        - subnet: fd48::/64
  dynamic:
    driver: ${DRIVER}
    driver_opts:
      mode: ${MODE}
      com.docker.network.driver.mtu: 1400
    ipam:
      driver: ${IPAM}
      config:
        - subnet: 10.49.0.0/16
          ip_range: 10.49.5.0/24
          gateway: 10.49.5.254
          aux_addresses:
            router: 10.49.5.0
            printer: 10.49.5.1
            switch: 10.49.1.5
