"""The optional HTTP endpoint: probes, metrics and the read-only web page. Imported only if `http_listen` is set."""
