// pgx, as ../test_drivers.py describes.
package main

import (
	"bufio"
	"context"
	"fmt"
	"log"
	"os"

	"github.com/jackc/pgx/v5"
)

func main() {
	background := context.Background()
	session, err := pgx.Connect(background, os.Getenv("URI"))
	if err == nil {
		_, err = session.Exec(background, os.Getenv("SETUP"))
	}
	for lines := bufio.NewScanner(os.Stdin); err == nil && lines.Scan(); {
		var answer string
		err = session.QueryRow(background, os.Getenv("STEP"), lines.Text()).Scan(&answer)
		fmt.Println(answer)
	}
	if err != nil {
		log.Fatal(err)
	}
}
