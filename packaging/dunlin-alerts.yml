# Alert rules for the metrics of `dunlin web`; see docs/reference/monitoring.md#prometheus. Add this file to `rule_files`.
#
# Give each cluster a scrape job whose name begins with "dunlin". The job may have several nodes as its targets. Each of them
# reports the whole cluster, so the rules drop the label `instance`, and the worst report counts.
# The delays leave a drained machine 5 minutes for its reboot.
groups:
  - name: dunlin
    rules:
      # One target may be away, as in the reboot of its node. The second half catches a job that is missing or has another name.
      - alert: DunlinExporterGone
        expr: max without (instance) (up{job=~"dunlin.*"}) == 0 or on () absent(dunlin_status_ok)
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: No node delivers the metrics of dunlin, so no other alert can fire.
          hint: Check `systemctl status dunlin-web dunlin`, and the token that Prometheus sends.

      # Here the best report counts, because a node that is cut off sees no majority even if the others have one.
      - alert: DunlinQuorumLost
        expr: max without (instance) (dunlin_quorum) == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: No majority of the voters answers.
          hint: Start the nodes that `dunlin nodes` shows as silent, or mend the network.

      - alert: DunlinNodeDown
        expr: min without (instance) (dunlin_node_up) == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The node {{ $labels.node }} does not answer.
          hint: Start it. If it will not come back, give `dunlin cluster remove {{ $labels.node }}`.

      - alert: DunlinDrainRefused
        expr: max without (instance, state) (dunlin_node_drain{state="refused"}) == 1
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: The drain of {{ $labels.node }} is refused, so that node must stay on.
          hint: "`dunlin drain {{ $labels.node }} --dry-run` names the obstacles, and `--undo` gives up."

      - alert: DunlinServiceDown
        expr: min without (instance) (dunlin_service_up) == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: The service {{ $labels.service }} does not run.
          hint: "`dunlin status` says whether it keeps ending, is frozen, or waits for a node."

      - alert: DunlinServiceUnhealthy
        expr: min without (instance) (dunlin_service_healthy) == 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: The service {{ $labels.service }} fails its health check.
          hint: "`dunlin inspect {{ $labels.service }}` shows the output of the check."

      # A service that crashes now and then runs at most scrapes, so DunlinServiceDown misses it.
      - alert: DunlinServiceRestarting
        expr: max without (instance) (increase(dunlin_service_restarts_total[15m])) > 3
        labels: { severity: warning }
        annotations:
          summary: The service {{ $labels.service }} keeps starting again.
          hint: See `dunlin logs {{ $labels.service }}` and `dunlin events`.

      - alert: DunlinVolumeUnavailable
        expr: min without (instance) (dunlin_volume_copies) == 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: No node that answers has a current copy of the volume {{ $labels.path }}.
          hint: Start the node that `dunlin volumes` names.

      - alert: DunlinMirrorDegraded
        expr: min without (instance) (0 < dunlin_volume_copies < dunlin_volume_copies_wanted)
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: The mirror {{ $labels.path }} has only one current copy.
          hint: "`dunlin volumes` shows whether a second copy is being filled."

      # This catches the faults that have no rule above, such as a full disk or reboots that have stopped.
      - alert: DunlinStatusNotOk
        expr: min without (instance) (dunlin_check_ok) == 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "`dunlin status` has a fault in the topic {{ $labels.topic }}."
          hint: "`dunlin status` names the fault and its cure."
