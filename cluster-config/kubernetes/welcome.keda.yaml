# Scales the instances of welcome.yaml by the backlog of their group. Needs KEDA 2.
apiVersion: keda.sh/v1alpha1
kind: TriggerAuthentication
metadata:
  name: welcome
spec:
  # A credential may read its own groups, so KEDA does not need the operator's token.
  secretTargetRef:
    - {parameter: token, name: welcome, key: credential}
---
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: welcome
spec:
  scaleTargetRef: {name: welcome}
  # The first instance creates the group. After that, 0 is possible for a service without routes or tasks.
  minReplicaCount: 1
  maxReplicaCount: 10
  pollingInterval: 10
  triggers:
    - type: metrics-api
      authenticationRef: {name: welcome}
      metadata:
        # KEDA asks from its own namespace, so replace `default` with the namespace of the nodes.
        url: http://tidings-http.default:7270/v1/groups/welcome
        authMode: bearer
        valueLocation: backlog.runnable
        # One instance for so many events. A value above the number of its workers tolerates a short queue.
        targetValue: "100"
