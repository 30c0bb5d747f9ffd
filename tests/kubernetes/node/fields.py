"""The fields of a pod that the stand-in knows. A pod with any other ends the whole cluster, so
that no test passes because a field was ignored."""

ANY = None


def _fields(names="", **nested):
    return {**dict.fromkeys(names.split(), ANY), **nested}


_REFERENCE = _fields("name key optional")
_PROBE = _fields(
    "initialDelaySeconds periodSeconds timeoutSeconds failureThreshold",
    successThreshold=[1], httpGet=_fields("path port scheme"), tcpSocket=_fields("port"),
)  # fmt: skip
_USER = "runAsUser runAsGroup runAsNonRoot seccompProfile"
_CONTAINER = _fields(
    "name image imagePullPolicy command args workingDir resources"
    " terminationMessagePath terminationMessagePolicy",
    ports=_fields("name containerPort", protocol=["TCP"]),
    env=_fields(
        "name value",
        valueFrom=_fields("fieldRef", secretKeyRef=_REFERENCE, configMapKeyRef=_REFERENCE),
    ),
    envFrom=_fields("prefix", secretRef=_REFERENCE, configMapRef=_REFERENCE),
    volumeMounts=_fields("name mountPath readOnly"),
    securityContext=_fields(
        _USER, allowPrivilegeEscalation=[False], privileged=[False], readOnlyRootFilesystem=[True],
        capabilities=_fields(drop=["ALL"]),
    ),
    startupProbe=_PROBE, livenessProbe=_PROBE, readinessProbe=_PROBE,
)  # fmt: skip
_FILES = _fields("name secretName optional defaultMode items")
_SOURCES = _fields("serviceAccountToken downwardAPI", secret=_FILES, configMap=_FILES)
_OF_OTHERS = (  # the scheduler, the API server and the controllers act on these
    "nodeName nodeSelector affinity tolerations topologySpreadConstraints schedulerName priority"
    " priorityClassName preemptionPolicy automountServiceAccountToken serviceAccount"
)
POD = _fields(
    f"{_OF_OTHERS} serviceAccountName hostname subdomain restartPolicy enableServiceLinks"
    " terminationGracePeriodSeconds imagePullSecrets",
    dnsPolicy=["ClusterFirst"], containers=_CONTAINER, initContainers=_CONTAINER,
    securityContext=_fields(f"{_USER} fsGroup fsGroupChangePolicy"),
    volumes=_fields(
        "name", emptyDir=_fields("sizeLimit medium"), secret=_FILES, configMap=_FILES,
        persistentVolumeClaim=_fields("claimName"), downwardAPI=_fields("defaultMode items"),
        projected=_fields("defaultMode", sources=_SOURCES),
    ),
)  # fmt: skip


def unknown(value, known=POD, path="spec"):
    """Yields the paths of the fields, and of the values, that the stand-in does not know."""
    if known is ANY:
        return
    if isinstance(value, list):
        for item in value:
            yield from unknown(item, known, path)
    elif isinstance(known, list):
        if value not in known:
            yield f"{path}={value}"
    else:
        for name, inner in value.items():
            here = f"{path}.{name}"
            yield from unknown(inner, known[name], here) if name in known else [here]
