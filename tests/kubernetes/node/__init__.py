"""A stand-in for what runs on the machines of a Kubernetes cluster: the kubelet, the container
engine, a provisioner of volumes, kube-proxy and the DNS server. One process plays all machines.

It does not pull images, enforce resource limits, seccomp profiles or network policies, or serve
`kubectl exec`, `kubectl port-forward`, ingresses and load balancers.
"""
