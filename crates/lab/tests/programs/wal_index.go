// Maps a file as a translation of SQLite to Go does, without the C library.
package main

import (
	"fmt"
	"os"
	"syscall"
	"time"
)

func main() {
	fd, _ := syscall.Open("base-shm", os.O_RDWR|os.O_CREATE, 0o600)
	_, err := syscall.Mmap(fd, 0, 4096, syscall.PROT_WRITE, syscall.MAP_SHARED)
	fmt.Println("mapped", err)
	time.Sleep(time.Hour)
}
