// A virtual machine of KVM.
//
// expect: refused: kvm
// as: root
// needs: /dev/kvm
#include "state.h"
#include <sys/ioctl.h>

int main(void)
{
	int kvm = open("/dev/kvm", O_RDWR);
	if (kvm < 0)
		absent("/dev/kvm: %s", strerror(errno));
	int machine = must(ioctl(kvm, 0xae01, 0));
	while (turn())
		same("it is open", fcntl(machine, F_GETFD) >= 0, 1);
}
