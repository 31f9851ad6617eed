# Unit tests for the alerting rules. Run them with promtool test rules.
rule_files: [../../../examples/alerts.yml]
evaluation_interval: 1m
tests:
  - name: a healthy host raises no alert
    interval: 1m
    input_series:
      - {series: 'up{job="isthmus", instance="a"}', values: '1x60'}
      - {series: 'isthmus_ready{job="isthmus", instance="a"}', values: '1x60'}
      - {series: 'isthmus_problems{job="isthmus", instance="a", level="fault"}', values: '0x60'}
      - {series: 'isthmus_paths{job="isthmus", instance="a", fault="narrow"}', values: '1x60'}
      - {series: 'isthmus_repairs_total{job="isthmus", instance="a", object="link", cause="deleted"}', values: '0x30 1x30'}
      - {series: 'isthmus_registry_age_seconds{job="isthmus", instance="a"}', values: '0x60'}
    promql_expr_test:
      - expr: count(ALERTS) or vector(0)
        eval_time: 60m
        exp_samples: [{value: 0}]

  - name: a broken path raises an alert after two minutes
    interval: 1m
    input_series:
      - {series: 'isthmus_paths{job="isthmus", instance="a", fault="cut"}', values: '0x4 1x10'}
    alert_rule_test:
      - {alertname: IsthmusPath, eval_time: 6m}
      - alertname: IsthmusPath
        eval_time: 8m
        exp_alerts:
          - exp_labels: {severity: critical, job: isthmus, instance: a}
            exp_annotations:
              summary: "Hosts with a faulty container path from a: 1. Run `isthmus status` there"

  - name: a failure that several hosts report raises one alert
    interval: 1m
    input_series:
      - {series: 'isthmus_members{job="isthmus", instance="a", state="failed"}', values: '1x20'}
      - {series: 'isthmus_members{job="isthmus", instance="b", state="failed"}', values: '1x20'}
    alert_rule_test:
      - alertname: IsthmusHostFailed
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: warning, job: isthmus}
            exp_annotations: {summary: "Unresponsive hosts in the cluster: 1. Run `isthmus members` on any other host"}

  - name: a nearly full network raises an alert, but a small one does not
    interval: 1m
    input_series:
      - {series: 'isthmus_addresses_used{job="isthmus", instance="a", network="10.0.0.0/24"}', values: '60x20'}
      - {series: 'isthmus_addresses_free{job="isthmus", instance="a", network="10.0.0.0/24"}', values: '4x20'}
      - {series: 'isthmus_addresses_unleased{job="isthmus", instance="a", network="10.0.0.0/24"}', values: '0x20'}
      - {series: 'isthmus_addresses_used{job="isthmus", instance="a", network="10.1.0.0/29"}', values: '2x20'}
      - {series: 'isthmus_addresses_free{job="isthmus", instance="a", network="10.1.0.0/29"}', values: '3x20'}
      - {series: 'isthmus_addresses_unleased{job="isthmus", instance="a", network="10.1.0.0/29"}', values: '0x20'}
    alert_rule_test:
      - alertname: IsthmusAddressesRunOut
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, job: isthmus, instance: a, network: 10.0.0.0/24}
            exp_annotations: {summary: "a has addresses for only 4 more containers in 10.0.0.0/24: run `isthmus ipam` there"}

  - name: a plugin that is not ready raises only one alert
    interval: 1m
    input_series:
      - {series: 'isthmus_ready{job="isthmus", instance="a"}', values: '0x20'}
      - {series: 'isthmus_problems_by_code{job="isthmus", instance="a", code="not-ready", level="fault"}', values: '1x20'}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples: [{labels: '{alertname="IsthmusNotReady"}', value: 1}]

  - name: an alert names the cause
    interval: 1m
    input_series:
      - {series: 'isthmus_ready{job="isthmus", instance="a"}', values: '1x20'}
      - {series: 'isthmus_problems_by_code{job="isthmus", instance="a", code="forward-off", level="fault"}', values: '1x20'}
    alert_rule_test:
      - alertname: IsthmusFault
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: critical, job: isthmus, instance: a, code: forward-off, level: fault}
            exp_annotations: {summary: "Containers on a are affected by a fault (forward-off): run `isthmus status` there"}
