# Containers in both the project's own bridge and an existing external network.
x-box: &box
  image: lab/box
  command: [box, serve]
  stop_grace_period: 0s

services:
  app:
    <<: *box
    profiles: [one]
    networks:
      default:
        interface_name: eth0
        gw_priority: 1
      shared:
        interface_name: eth1
  gateway:
    <<: *box
    profiles: [two]
    networks:
      default:
        interface_name: eth0
      shared:
        interface_name: eth1
        gw_priority: 1

networks:
  shared:
    external: true
