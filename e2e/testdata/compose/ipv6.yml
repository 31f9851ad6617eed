# Dual-stack and IPv6-only networks, with and without subnets.
x-box: &box
  image: lab/box
  command: [box, serve]
  stop_grace_period: 0s
  networks: [a, b, c, named, six, own]

x-network: &network
  driver: ${DRIVER}
  driver_opts:
    mode: ${MODE}
  enable_ipv6: true

services:
  server:
    <<: *box
    profiles: [one]
  client:
    <<: *box
    profiles: [two]

networks:
  a:
    <<: *network
    ipam: {driver: "${IPAM}", config: [{subnet: 10.48.1.0/24}]}
  b:
    <<: *network
    ipam: {driver: "${IPAM}", config: [{subnet: 10.48.2.0/24}]}
  c:
    <<: *network
    ipam: {driver: "${IPAM}", config: [{subnet: 10.48.3.0/24, aux_addresses: {router: 10.48.3.2}}]}
  named:
    <<: *network
    ipam: {driver: "${IPAM}", options: {network: named}, config: [{subnet: "fd48:5::/64"}]}
  six:
    <<: *network
    enable_ipv4: false
    ipam: {driver: "${IPAM}", config: [{subnet: "fd48:6::/64"}]}
  own: # separate on each host, because nothing identifies it across hosts
    <<: *network
    enable_ipv4: false
    ipam: {driver: "${IPAM}"}
