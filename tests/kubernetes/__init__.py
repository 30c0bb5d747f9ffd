"""Tests of the Helm chart, against the real programs of Kubernetes."""
