# Alert rules for the nodes of tidings. `promtool test rules alerts_test.yml` tests them.
#
# The nodes decide what a problem is, so these rules have no thresholds for lag, disks or certificates.
# Every node reports the problems of the whole cluster; `without (instance)` makes one alert of them.
groups:
  - name: tidings
    rules:
      - alert: TidingsNodeDown
        expr: up{job="tidings"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The node at {{ $labels.instance }} does not answer."
          description: "Run `tidings status` to see whether the other nodes continue."

      # Severity 4 means that a service handles nothing, and 5 that publishing is unavailable.
      - alert: TidingsOutage
        expr: max without (instance) (tidings_problem_severity) >= 4
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.subject }} has the problem {{ $labels.kind }}."
          description: "Run `tidings status`, which names the command that solves it."

      # Severity 1 is left out, because retries come and go all day.
      - alert: TidingsProblem
        expr: max without (instance) (tidings_problem_severity) >= 2 < 4
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.subject }} has the problem {{ $labels.kind }}."
          description: "Run `tidings status`, which names the command that solves it."

      # The gauge is part of the replicated state, so a restart neither hides nor repeats a dead letter.
      - alert: TidingsNewDeadLetters
        expr: max without (instance) (tidings_dead_letters_held - min_over_time(tidings_dead_letters_held[10m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.group }} has given up events in the last ten minutes."
          description: "Run `tidings dead ls {{ $labels.group }}`."
