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
          summary: "{{ $labels.subject }} has a problem: {{ $labels.kind }}."
          description: "Run `tidings status`, which names the command that solves it."

      - alert: TidingsProblem
        expr: max without (instance) (tidings_problem_severity{kind!="events_lost"}) >= 2 < 4
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.subject }} has a problem: {{ $labels.kind }}."
          description: "Run `tidings status`, which names the command that solves it."

      # Retries come and go all day, and dead letters have their own rule.
      - alert: TidingsNotice
        expr: max without (instance) (tidings_problem_severity{kind!~"retrying|dead_letters"}) == 1
        for: 10m
        labels: {severity: info}
        annotations:
          summary: "{{ $labels.subject }} has a problem: {{ $labels.kind }}."
          description: "Run `tidings status`, which names the command that solves it."

      # A loss does not pass, so this rule does not wait. Unlike tidings_lost_events_total, the problem outlasts a restart.
      - alert: TidingsEventsLost
        expr: max without (instance) (tidings_problem_severity{kind="events_lost"})
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.subject }} has lost unhandled events in the last hour."
          description: "Run `tidings status`, which says how many, and why."

      # The gauge is part of the replicated state, so a restart neither hides nor repeats a dead letter.
      - alert: TidingsNewDeadLetters
        expr: max without (instance) (tidings_dead_letters_held - min_over_time(tidings_dead_letters_held[10m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.service }} dead-lettered events in the last ten minutes."
          description: "Run `tidings dead ls {{ $labels.service }}`."

      # Only the node that a backup has told knows of it, and only until its restart. So Prometheus must remember.
      - alert: TidingsBackupOverdue
        expr: time() - (max without (instance) (max_over_time(tidings_backup_timestamp_seconds[14d])) > 0) > 26 * 3600
        labels: {severity: warning}
        annotations:
          summary: "The last backup was completed more than 26 hours ago."
          description: "Read the log of the backup job, and run `tidings backup ls`."
