# `promtool test rules tests/alerts/rules.yml`: each alert waits for its delay, fires once for all targets, and clears.
# main.py checks that dunlin delivers such series.
rule_files: [../../packaging/dunlin-alerts.yml]
evaluation_interval: 1m

tests:
  - name: the exporter is gone only when all targets are
    interval: 1m
    input_series:
      - { series: 'up{job="dunlin", instance="a"}', values: 1 0x20 }
      - { series: 'up{job="dunlin", instance="b"}', values: 1x9 0x5 1x5 }
      - { series: 'dunlin_status_ok{job="dunlin", instance="b"}', values: 1x9 stale _x5 1x5 }
      - { series: 'up{job="other", instance="c"}', values: 0x20 }
    alert_rule_test:
      - { alertname: DunlinExporterGone, eval_time: 14m }
      - alertname: DunlinExporterGone
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: critical, job: dunlin }
            exp_annotations: &exporter
              summary: No node delivers the metrics of dunlin, so no other alert can fire.
              hint: Check `systemctl status dunlin-web dunlin`, and the token that Prometheus sends.
      - { alertname: DunlinExporterGone, eval_time: 16m }

  - name: one cluster does not hide the exporter of another
    interval: 1m
    input_series:
      - { series: 'up{job="dunlin-east", instance="a"}', values: 1x5 }
      - { series: 'dunlin_status_ok{job="dunlin-east", instance="a"}', values: 1x5 }
      - { series: 'up{job="dunlin-west", instance="b"}', values: 0x5 }
    alert_rule_test:
      - alertname: DunlinExporterGone
        eval_time: 5m
        exp_alerts: [{ exp_labels: { severity: critical, job: dunlin-west }, exp_annotations: *exporter }]

  - name: a missing job is noticed
    interval: 1m
    alert_rule_test:
      - alertname: DunlinExporterGone
        eval_time: 5m
        exp_alerts: [{ exp_labels: { severity: critical }, exp_annotations: *exporter }]

  - name: the quorum is lost only when no target sees it
    interval: 1m
    input_series:
      - { series: 'dunlin_quorum{instance="a"}', values: 0x10 }
      - { series: 'dunlin_quorum{instance="b"}', values: 1x4 0 0 1 }
    alert_rule_test:
      - { alertname: DunlinQuorumLost, eval_time: 5m }
      - alertname: DunlinQuorumLost
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations:
              summary: No majority of the voters answers.
              hint: Start the nodes that `dunlin nodes` shows as silent, or mend the network.
      - { alertname: DunlinQuorumLost, eval_time: 7m }

  - name: a node is down although it sees itself, and a short reboot is no alert
    interval: 1m
    input_series:
      - { series: 'dunlin_node_up{node="n1", instance="a"}', values: 1 0x5 1 }
      - { series: 'dunlin_node_up{node="n1", instance="b"}', values: 1x7 }
      - { series: 'dunlin_node_up{node="n2", instance="a"}', values: 1 1 0x4 1 }
    alert_rule_test:
      - { alertname: DunlinNodeDown, eval_time: 5m }
      - alertname: DunlinNodeDown
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: warning, node: n1 }
            exp_annotations:
              summary: The node n1 does not answer.
              hint: Start it. If it will not come back, give `dunlin cluster remove n1`.
      - { alertname: DunlinNodeDown, eval_time: 7m }

  - name: only a refused drain is an alert
    interval: 1m
    input_series:
      - { series: 'dunlin_node_drain{node="n1", state="refused", instance="a"}', values: 0 1 1 1 0 }
      - { series: 'dunlin_node_drain{node="n1", state="refused", instance="b"}', values: 0 1 1 1 0 }
      - { series: 'dunlin_node_drain{node="n2", state="draining", instance="a"}', values: 1x4 }
      - { series: 'dunlin_node_drain{node="n3", state="safe", instance="a"}', values: 1x4 }
    alert_rule_test:
      - { alertname: DunlinDrainRefused, eval_time: 2m }
      - alertname: DunlinDrainRefused
        eval_time: 3m
        exp_alerts:
          - exp_labels: { severity: warning, node: n1 }
            exp_annotations:
              summary: The drain of n1 is refused, so that node must stay on.
              hint: "`dunlin drain n1 --dry-run` names the obstacles, and `--undo` gives up."
      - { alertname: DunlinDrainRefused, eval_time: 4m }

  - name: a service that stays down is an alert, and a failover is none
    interval: 1m
    input_series:
      - { series: 'dunlin_service_up{service="db", instance="a"}', values: 1 0 0 1 }
      - { series: 'dunlin_service_up{service="db", instance="b"}', values: 1 0 0 1 }
      - { series: 'dunlin_service_up{service="web", instance="a"}', values: 1 1 0 1 }
    alert_rule_test:
      - { alertname: DunlinServiceDown, eval_time: 1m }
      - alertname: DunlinServiceDown
        eval_time: 2m
        exp_alerts:
          - exp_labels: { severity: critical, service: db }
            exp_annotations:
              summary: The service db does not run.
              hint: "`dunlin status` says whether it keeps ending, is frozen, or waits for a node."
      - { alertname: DunlinServiceDown, eval_time: 3m }

  - name: a service is unhealthy
    interval: 1m
    input_series:
      - { series: 'dunlin_service_healthy{service="db", instance="a"}', values: 1 0 0 0 1 }
      - { series: 'dunlin_service_healthy{service="web", instance="a"}', values: 1x4 }
    alert_rule_test:
      - { alertname: DunlinServiceUnhealthy, eval_time: 2m }
      - alertname: DunlinServiceUnhealthy
        eval_time: 3m
        exp_alerts:
          - exp_labels: { severity: critical, service: db }
            exp_annotations:
              summary: The service db fails its health check.
              hint: "`dunlin inspect db` shows the output of the check."
      - { alertname: DunlinServiceUnhealthy, eval_time: 4m }

  - name: only frequent and recent restarts count, and a replaced service begins anew
    interval: 1m
    input_series:
      - { series: 'dunlin_service_restarts_total{service="db", instance="a"}', values: 0x19 1+1x4 5x20 }
      - { series: 'dunlin_service_restarts_total{service="db", instance="b"}', values: 0x19 1+1x4 5x20 }
      - { series: 'dunlin_service_restarts_total{service="old", instance="a"}', values: 50x20 51 52x20 }
      - { series: 'dunlin_service_restarts_total{service="replaced", instance="a"}', values: 50x20 0x20 }
    alert_rule_test:
      - { alertname: DunlinServiceRestarting, eval_time: 21m }
      - alertname: DunlinServiceRestarting
        eval_time: 23m
        exp_alerts:
          - exp_labels: { severity: warning, service: db }
            exp_annotations:
              summary: The service db keeps starting again.
              hint: See `dunlin logs db` and `dunlin events`.
      - { alertname: DunlinServiceRestarting, eval_time: 40m }

  - name: a volume with too few copies has one alert, by what is left
    interval: 1m
    input_series:
      - { series: 'dunlin_volume_copies{path="/degraded", instance="a"}', values: 2 1x10 2 }
      - { series: 'dunlin_volume_copies_wanted{path="/degraded", instance="a"}', values: 2x12 }
      - { series: 'dunlin_volume_copies{path="/gone", instance="a"}', values: 2 0x10 2 }
      - { series: 'dunlin_volume_copies_wanted{path="/gone", instance="a"}', values: 2x12 }
      - { series: 'dunlin_volume_copies{path="/plain", instance="a"}', values: 1x12 }
      - { series: 'dunlin_volume_copies_wanted{path="/plain", instance="a"}', values: 1x12 }
    alert_rule_test:
      - { alertname: DunlinVolumeUnavailable, eval_time: 5m }
      - alertname: DunlinVolumeUnavailable
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: critical, path: /gone }
            exp_annotations:
              summary: No node that answers has a current copy of the volume /gone.
              hint: Start the node that `dunlin volumes` names.
      - { alertname: DunlinMirrorDegraded, eval_time: 10m }
      - alertname: DunlinMirrorDegraded
        eval_time: 11m
        exp_alerts:
          - exp_labels: { severity: warning, path: /degraded }
            exp_annotations:
              summary: The mirror /degraded has only one current copy.
              hint: "`dunlin volumes` shows whether a second copy is being filled."
      - { alertname: DunlinVolumeUnavailable, eval_time: 12m }
      - { alertname: DunlinMirrorDegraded, eval_time: 12m }

  - name: a lasting fault of status is named by its topic
    interval: 1m
    input_series:
      - { series: 'dunlin_check_ok{topic="members", instance="a"}', values: 1 0x10 1 }
      - { series: 'dunlin_check_ok{topic="members", instance="b"}', values: 1x12 }
      - { series: 'dunlin_check_ok{topic="gateway", instance="a"}', values: 1x12 }
    alert_rule_test:
      - { alertname: DunlinStatusNotOk, eval_time: 10m }
      - alertname: DunlinStatusNotOk
        eval_time: 11m
        exp_alerts:
          - exp_labels: { severity: warning, topic: members }
            exp_annotations:
              summary: "`dunlin status` has a fault in the topic members."
              hint: "`dunlin status` names the fault and its cure."
      - { alertname: DunlinStatusNotOk, eval_time: 12m }
