# The permissions of `KubernetesLeaseStore`. Apply this file in the application's namespace, and set
# `serviceAccountName: memberlist-register` in the application's pods.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: memberlist-register
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: memberlist-register
rules:
  # Hosts neither create nor delete Leases. If other programs keep Leases in this namespace, list yours:
  #   resourceNames: [shop.keyed.account]
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [get, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: memberlist-register
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: memberlist-register
subjects:
  - kind: ServiceAccount
    name: memberlist-register
