# Prometheus alerting rules for isthmus. Add this file to rule_files. Each summary names the command to run next, as root.
groups:
  - name: isthmus
    rules:
      - alert: IsthmusNotScraped
        expr: up{job="isthmus"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The plugin on {{ $labels.instance }} is not responding: run `isthmus status` there"

      - alert: IsthmusNotReady
        expr: isthmus_ready == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Docker on {{ $labels.instance }} cannot start containers on isthmus networks: run `isthmus status` there"

      - alert: IsthmusFault
        expr: isthmus_problems_by_code{level="fault"} > 0 and on (job, instance) isthmus_ready == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Containers on {{ $labels.instance }} are affected by a fault ({{ $labels.code }}): run `isthmus status` there"

      - alert: IsthmusWarning
        expr: isthmus_problems_by_code{level="warning"} > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} reports a warning ({{ $labels.code }}): run `isthmus status` there"

      # Every host reports the failure, so aggregate them into one alert per cluster.
      - alert: IsthmusHostFailed
        expr: max by (job) (isthmus_members{state="failed"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Unresponsive hosts in the cluster: {{ $value }}. Run `isthmus members` on any other host"

      - alert: IsthmusRegistryOutOfReach
        expr: isthmus_registry_age_seconds > 120
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The cluster state on {{ $labels.instance }} has been out of date for {{ $value | humanizeDuration }}: run `isthmus status` there"

      - alert: IsthmusPath
        expr: sum by (job, instance) (isthmus_paths{fault!~"none|narrow"}) > 0 # a low path MTU only matters if a network needs a larger one; see IsthmusWarning
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Hosts with a faulty container path from {{ $labels.instance }}: {{ $value }}. Run `isthmus status` there"

      - alert: IsthmusAddressesRunOut
        expr: isthmus_addresses_free + isthmus_addresses_unleased < 0.1 * (isthmus_addresses_used + isthmus_addresses_free + isthmus_addresses_unleased)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has addresses for only {{ $value }} more containers in {{ $labels.network }}: run `isthmus ipam` there"

      - alert: IsthmusDockerCallsFail
        expr: sum by (job, instance, method) (increase(isthmus_docker_call_errors_total[10m])) > 2
        labels: {severity: warning}
        annotations:
          summary: "Docker on {{ $labels.instance }} got errors from {{ $labels.method }}: run `isthmus status` there"

      - alert: IsthmusRepairsAgain
        expr: sum by (job, instance, object) (increase(isthmus_repairs_total[30m])) > 10
        labels: {severity: warning}
        annotations:
          summary: "Another program on {{ $labels.instance }} keeps deleting or changing kernel objects of isthmus ({{ $labels.object }}): run `isthmus watch --since 1h` there, and identify that program"

      - alert: IsthmusBGPDown
        expr: isthmus_bgp_session_up == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has no BGP session with {{ $labels.router }}: run `isthmus status` there"
