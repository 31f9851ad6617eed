# A dual-stack mail server that relays for its own subnets. Postfix comes from the host.
services:
  smtp:
    image: lab/box
    restart: always
    ports: ["25:25"]
    volumes: [/usr:/usr:ro, /lib:/lib:ro, /lib64:/lib64:ro, /etc/passwd:/etc/passwd:ro, /etc/group:/etc/group:ro]
    configs:
      - {source: main, target: /etc/postfix/main.cf}
      - {source: master, target: /etc/postfix/master.cf}
    command:
      - sh
      - -ec
      - |
        mkdir -p /queue/pid /queue/private /queue/public /queue/incoming /data
        chown postfix /queue/private /queue/public /queue/incoming /data
        exec /usr/lib/postfix/sbin/master -d

configs:
  main:
    content: |
      compatibility_level = 3.6
      queue_directory = /queue
      data_directory = /data
      myhostname = mail.example.com
      mynetworks_style = subnet
      smtpd_peername_lookup = no
      smtpd_client_connection_count_limit = 0
      smtpd_relay_restrictions = permit_mynetworks, reject_unauth_destination
      local_recipient_maps =
      alias_maps =
      in_flow_delay = 0
  master:
    content: |
      25      inet n - n - - smtpd
      cleanup unix n - n - 0 cleanup
      rewrite unix - - n - - trivial-rewrite

networks:
  default:
    driver: ${DRIVER}
    driver_opts: {} # OPTIONS
    enable_ipv6: true
    ipam: {driver: "${IPAM}", config: [{subnet: 10.70.0.0/24}, {subnet: "fd70::/64"}]}
