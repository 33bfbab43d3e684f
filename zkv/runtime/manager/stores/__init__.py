"""The stores in which managers keep their state: a versioned value with compare-and-swap.

Modules:
    interface      the `StateStore` protocol that every store implements
    shared         opens the store that several managers share, given its URL
    sqlite         a local file for a single manager; the default
    etcd           a store in etcd, for several managers
    etcd_client    etcd requests, with failover between members and authentication
    etcd_gateway   the JSON transport to etcd
    etcd_grpc      the gRPC transport to etcd
    etcd_owner     keeps managers with different NAMEs from running the same cluster
    via_launcher   the launcher's store, for managers that it has started on other machines
    worker_thread  runs store requests in a thread, so that the manager's loop does not block
"""
