// Testcontainers' module for Go with its options: an initial script, a configuration file, TLS and snapshots.
package main

import (
	"context"
	"fmt"

	"github.com/jackc/pgx/v5"
	"github.com/testcontainers/testcontainers-go/modules/postgres"
)

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func main() {
	ctx := context.Background()
	server, err := postgres.Run(ctx, "neon-local", postgres.WithDatabase("shop"), postgres.WithInitScripts("init.sql"),
		postgres.WithConfigFile("tls.conf"), postgres.WithSSLCert("ca-tests.pem", "server.crt", "server.key"), postgres.BasicWaitStrategies())
	check(err)
	ask := func(query string) (answer string) {
		session, err := pgx.Connect(ctx, server.MustConnectionString(ctx, "sslmode=verify-full", "sslrootcert=ca-tests.pem"))
		check(err)
		defer session.Close(ctx)
		check(session.QueryRow(ctx, query).Scan(&answer))
		return answer
	}
	check(server.Snapshot(ctx))
	ask("update notes set note = 'changed' returning note")
	check(server.Restore(ctx))
	fmt.Println(ask("table notes"))
}
