# Prometheus alert rules for `isles dashboard`. Test changes with: promtool test rules alerts_test.yml
# critical: the run does not advance, or soon will not. warning: it advances, but needs attention.
groups:
  - name: isles
    rules:
      - alert: IslesDashboardDown
        expr: up{job=~".*isles.*"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Cannot scrape {{ $labels.instance }}, so no other alert can fire. Check `isles dashboard` and its token."

      - alert: IslesBrokerUnreachable
        expr: isles_health{state="unreachable"} == 1 unless ignoring (state) isles_progress_ratio >= 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The broker of run {{ $labels.run }} does not answer. Restart it, or run `isles doctor`."

      - alert: IslesRunNotAdvancing
        expr: isles_health{state="critical"} == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Run {{ $labels.run }} is not advancing. `isles status` names the cause."

      - alert: IslesRunFailed
        expr: isles_health{state="failed"} == 1
        labels: {severity: critical}
        annotations:
          summary: "Run {{ $labels.run }} has failed. `isles status` gives the error."

      - alert: IslesRunStopped
        expr: isles_health{state="stopped"} == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Run {{ $labels.run }} stopped before it finished. Resume it with `isles up`."

      - alert: IslesLearnersDown
        expr: >-
          (isles_learners{state=~"stalled|quarantined"} > 0
          or isles_learners{state="silent"} > 0 unless on (run) isles_finding{name="learner.silent", level="info"} == 1)
          unless ignoring (region, state) isles_progress_ratio >= 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Run {{ $labels.run }} has {{ $value }} {{ $labels.state }} worker(s) in {{ $labels.region }}. Check their logs."

      # The cause is not a label of these two alerts, because a change of its wording would restart `for`.
      - alert: IslesStoreUnavailable
        expr: isles_finding{name="store.unavailable"} == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: &store_fault >-
            Run {{ $labels.run }} reports {{ $labels.name }}.
            {{ with printf "isles_store_fault_info{run=%q, name=%q}" $labels.run $labels.name | query }}{{ . | first | label "cause" }}{{ end }}
            `isles status` gives the remedy.

      - alert: IslesStoreFault
        expr: isles_finding{name=~"store.(deletes_refused|damaged)"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: *store_fault

      - alert: IslesStandbyLost
        expr: isles_finding{name="standby.lost"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Run {{ $labels.run }} has lost a standby broker. Start another one on the same store."

      - alert: IslesValidationDiverged
        expr: isles_finding{name=~"validation.(not_finite|rising)"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The validation loss of run {{ $labels.run }} is not finite or far above its best. See `isles status`."

      # All other warnings of the dashboard, such as a training loss that is not finite or a relay without a link.
      - alert: IslesRunNeedsAttention
        expr: >-
          isles_finding{level="warning",
          name!~"learner.(silent|stalled|not_finite|quarantined)|store.(deletes_refused|damaged)|standby.lost|validation..*"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Run {{ $labels.run }} reports {{ $labels.name }}. `isles status` gives the remedy."

      - alert: IslesContributionsDiscarded
        expr: >-
          sum without (outcome) (rate(isles_contributions_total{outcome!="merged"}[30m]))
          / sum without (outcome) (rate(isles_contributions_total[30m])) > 0.2
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "In run {{ $labels.run }}, {{ $value | humanizePercentage }} of contributions are rejected or expire. See the timeline."

      - alert: IslesLossRising
        expr: >-
          avg_over_time(isles_train_loss[15m]) > 1.5 * (avg_over_time(isles_train_loss[1h] offset 30m) > 0)
          and isles_broker_up == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The training loss of run {{ $labels.run }} rose by more than half. Check the learning rate and the data."

      - alert: IslesDiskFilling
        expr: predict_linear(isles_store_free_bytes[1h], 4 * 3600) < 0 and isles_progress_ratio < 1
        for: 30m
        labels: {severity: critical}
        annotations:
          summary: "The broker's disk of run {{ $labels.run }} will be full within 4 hours. Free space or lower --versions-kept."
