/* The exponential function of the losses. */
#ifndef DECENTRAL_EXPONENTIAL_H
#define DECENTRAL_EXPONENTIAL_H

#include "buffers.h"

/* exp(t) to an ulp or two, for t in ±708 and its value there beyond; NaN stays NaN. The Taylor polynomial of degree 13 on
 * ±(ln 2)/2, in products and sums alone: the same in every lane and on every machine. */
INLINE double exponential(double t) {
    t = t > 708 ? 708 : t < -708 ? -708 : t;
    const double shifted = t * 0x1.71547652b82fep0 + 0x1.8p52, n = shifted - 0x1.8p52; /* n in the low bits of `shifted` */
    const double r = (t - n * 0x1.62e42feep-1) - n * 0x1.a39ef35793c76p-33;
    double p = 1. / 6227020800;
    p = p * r + 1. / 479001600, p = p * r + 1. / 39916800, p = p * r + 1. / 3628800, p = p * r + 1. / 362880;
    p = p * r + 1. / 40320, p = p * r + 1. / 5040, p = p * r + 1. / 720, p = p * r + 1. / 120;
    p = p * r + 1. / 24, p = p * r + 1. / 6, p = p * r + 1. / 2, p = p * r + 1, p = p * r + 1;
    uint64_t bits, shift;
    memcpy(&bits, &p, 8), memcpy(&shift, &shifted, 8);
    bits += shift << 52;
    memcpy(&p, &bits, 8);
    return p;
}

#endif
