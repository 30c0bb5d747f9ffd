module quorepo/tests/clients/hookreceiver

go 1.27.0

require github.com/go-playground/webhooks/v6 v6.4.0
