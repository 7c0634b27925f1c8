// Opens a file, waits for a line, and prints the first byte of a private mapping.
package main

import (
	"fmt"
	"os"
	"syscall"
)

func main() {
	file, _ := syscall.Open(os.Args[1], syscall.O_RDONLY, 0)
	fmt.Println("open")
	fmt.Scanln()
	bytes, err := syscall.Mmap(file, 0, 1, syscall.PROT_READ, syscall.MAP_PRIVATE)
	if err != nil {
		panic(err)
	}
	fmt.Println(bytes[0])
}
