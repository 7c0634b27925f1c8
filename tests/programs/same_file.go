// Compares its directory with what that was at first, without the C library, until the file in its argument exists.
package main

import "os"

func main() {
	first, _ := os.Stat(".")
	println("ready")
	for isLast := false; !isLast; {
		_, err := os.Stat(os.Args[1])
		isLast = err == nil
		if now, _ := os.Stat("."); !os.SameFile(first, now) {
			panic("another file")
		}
	}
	println("the same")
}
