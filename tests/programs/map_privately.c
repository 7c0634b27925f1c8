/* Opens a file, waits for a line, and prints the first byte of a private mapping of the given length. */
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>

int main(int count, char **arguments)
{
  if (count != 3)
    return 2;
  int file = open(arguments[1], O_RDONLY);
  puts("open");
  fflush(stdout);
  getchar();
  char *bytes = mmap(NULL, atol(arguments[2]), PROT_READ, MAP_PRIVATE, file, 0);
  return bytes == MAP_FAILED || printf("%d\n", bytes[0]) < 0;
}
