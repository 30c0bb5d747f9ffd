module etcdload

go 1.27.0

require go.etcd.io/etcd/client/v3 v3.7.5
